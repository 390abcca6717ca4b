BEGIN TRANSACTION;
CREATE TABLE actorjobs_aliases (
	id BLOB CHECK (id IS NULL OR (typeof(id) = 'blob' AND length(id) = 16)) NOT NULL, 
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	PRIMARY KEY (id)
);
CREATE TABLE actorjobs_attempts (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	number INTEGER NOT NULL, 
	outcome VARCHAR(16) NOT NULL, 
	next_state VARCHAR(16) NOT NULL, 
	started_at BIGINT, 
	ended_at BIGINT NOT NULL, 
	worker VARCHAR(64), 
	actor VARCHAR(160), 
	error TEXT, 
	span_id BLOB CHECK (span_id IS NULL OR (typeof(span_id) = 'blob' AND length(span_id) = 8)), 
	trace_id BLOB CHECK (trace_id IS NULL OR (typeof(trace_id) = 'blob' AND length(trace_id) = 16)), 
	log TEXT, 
	PRIMARY KEY (run_id, number)
);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F58376C67CA496A223A00DE2B6C6',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 54, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":54,"function":"flaky","first_line":52,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F58376C2711CB7B5B3B72F739A2F',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 54, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":54,"function":"flaky","first_line":52,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F58377197948BE8708C247BC9C5E',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F583771D73EE91AA6EBA6BE34F4D',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F583778B7B13B098CB0847785D56',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 85, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":85,"function":"ledger","first_line":83,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F583788E74A5B9199E8B7A85E9B3',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/1','{"name":"Fail","message":"The dead letter holds its key.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 111, in transfer\n    raise aj.Fail(\"The dead letter holds its key.\")\nactorjobs.errors.Fail: The dead letter holds its key.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":111,"function":"transfer","first_line":109,"code":["async def transfer(ctx: aj.JobContext, account: str, entry: int) -> None:","    if entry == 1 and ctx.attempt == 1:","        raise aj.Fail(\"The dead letter holds its key.\")","    calls.append(f\"transfer {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F5837887735085D951153B8BAEBA',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/10','{"name":"StepFailed","message":"Step ''pay'' failed after 1 try: Fail: The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 119, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n\nactorjobs.errors.StepFailed: Step ''pay'' failed after 1 try: Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":119,"function":"record","first_line":117,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F58378F47557B4930F53BDE2841A',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/3',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F5837961708AA51139ADFE9D464B',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/7','{"name":"ConnectionError","message":"The later price waits for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 171, in price\n    raise ConnectionError(\"The later price waits for this one.\")\nConnectionError: The later price waits for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":171,"function":"price","first_line":169,"code":["async def price(ctx: aj.JobContext, product: int, cents: int) -> int:","    if cents == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later price waits for this one.\")","    return cents"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F5837964707197F2D6BFA80650B2',1,'snoozed','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2F58379657DAFA04A744AD81F522C',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/5','{"name":"Fail","message":"The next stop overtakes this dead letter.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 184, in move\n    raise aj.Fail(\"The next stop overtakes this dead letter.\")\nactorjobs.errors.Fail: The next stop overtakes this dead letter.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":184,"function":"move","first_line":182,"code":["async def move(parcel: int, stop: int) -> None:","    if stop == 1:","        raise aj.Fail(\"The next stop overtakes this dead letter.\")",""]}]}',NULL,NULL,NULL);
CREATE TABLE actorjobs_audit_log (
	id INTEGER NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	principal VARCHAR(128) NOT NULL, 
	via VARCHAR(16) NOT NULL, 
	action VARCHAR(32) NOT NULL, 
	target TEXT NOT NULL, 
	runs INTEGER, 
	reason TEXT, 
	tenant VARCHAR(128), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_audit_log" VALUES(1,'default',1767225600000000,'code','code','pause','queue paused',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(2,'default',1767225600000000,'code','code','cancel','run 01a2f583-76d4-7a3f-a6c4-33363a5e2940 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(4,'default',1767225600000000,'code','code','cancel','run 01a2f583-789a-7505-95e1-0aba1306332a of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(5,'default',1767225600000000,'code','code','cancel','run 01a2f583-7909-7491-88b7-6cab5165672e of append',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(6,'default',1767225600000000,'code','code','cancel','the links before run 01a2f583-7909-7491-88b7-6cab5165672e of append',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(7,'default',1767225600000000,'code','code','put','schedule weekend',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(8,'default',1767225600000000,'code','code','delete','run 01a2f583-7969-708f-a14d-02dbfcf82de4 of move',1,NULL,NULL);
CREATE TABLE actorjobs_backlog (
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	waiting BIGINT NOT NULL, 
	PRIMARY KEY (namespace, at, queue)
);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'',13);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'default',3);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'paused',10);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'',14);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'default',5);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'paused',9);
CREATE TABLE actorjobs_batches (
	id BLOB CHECK (id IS NULL OR (typeof(id) = 'blob' AND length(id) = 16)) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	tenant VARCHAR(128) DEFAULT '' NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	"key" VARCHAR(255), 
	filler_id BLOB CHECK (filler_id IS NULL OR (typeof(filler_id) = 'blob' AND length(filler_id) = 16)), 
	parent BLOB CHECK (parent IS NULL OR (typeof(parent) = 'blob' AND length(parent) = 16)), 
	state VARCHAR(16) NOT NULL, 
	then_calls TEXT, 
	catch_calls TEXT, 
	finally_calls TEXT, 
	finally_at BIGINT, 
	held_until BIGINT, 
	created_at BIGINT NOT NULL, 
	sealed_at BIGINT, 
	ended_at BIGINT, 
	canceled_at BIGINT, 
	deleted_done INTEGER DEFAULT '0' NOT NULL, 
	deleted_failed INTEGER DEFAULT '0' NOT NULL, 
	has_lost_run BOOLEAN, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_batches" VALUES(X'01A2F583773D762D9EA3AC364C4B6115','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2f583-774e-7d06-b2f6-4b2b35d714bd","job":"summarize","version":1,"queue":"default","payload":{},"unset_fields":null,"constructor_args":{},"tenant":null,"traceparent":"00-ef32275f633480b51715c01d6847cfd8-ffffffffffffffff-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2f583-773d-762d-9ea3-ac364c4b6115","is_intermediate":null,"added_by":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"work_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.project.compatibility.releases.jobs:summarize","partition_key":"5","costs":null}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0,NULL);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	source_version INTEGER, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2F58377337B5A9C7BCD396E6284C2',X'01A2F58377337EEBA25328AB985DD661','["text"]',1);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2F583789A750595E10ABA1306332A',X'01A2F583789F75BBA9BB2A4DFBC52B18',NULL,NULL);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2F583790970DBAECF2136D0CBE28A',X'01A2F5837909749188B76CAB5165672E','["text"]',1);
CREATE TABLE actorjobs_encryption (
	namespace VARCHAR(64) NOT NULL, 
	id VARCHAR(36) NOT NULL, 
	PRIMARY KEY (namespace, id)
);
INSERT INTO "actorjobs_encryption" VALUES('encrypted','01a2f583-7464-71d7-b675-36c00b79c21a');
CREATE TABLE actorjobs_events (
	id INTEGER NOT NULL, 
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	at BIGINT NOT NULL, 
	event VARCHAR(32) NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	attempt INTEGER NOT NULL, 
	detail TEXT, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_events" VALUES(1,X'01A2F58376D47A3FA6C433363A5E2940',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2F583789A750595E10ABA1306332A',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(3,X'01A2F583789F75BBA9BB2A4DFBC52B18',1767225600000000,'canceled','canceled',0,'{"reason":"it waited for 01a2f583-789a-7505-95e1-0aba1306332a, which was canceled"}');
INSERT INTO "actorjobs_events" VALUES(4,X'01A2F5837909749188B76CAB5165672E',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(5,X'01A2F583790970DBAECF2136D0CBE28A',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(6,X'01A2F58376B9773F98AD42A8F6251686',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('885e06b7-386f-43c5-a934-f20dfeb794d9','20270102');
CREATE TABLE actorjobs_jobs (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	script TEXT NOT NULL, 
	history TEXT, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_jobs" VALUES('default','render','tests.project.compatibility.releases.jobs:render','{"defaults":{"2:locale":"50eac10e7966a04e"}}');
INSERT INTO "actorjobs_jobs" VALUES('default','append','tests.project.compatibility.releases.jobs:append',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','echo','tests.project.compatibility.releases.jobs:echo',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','flaky','tests.project.compatibility.releases.jobs:flaky',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','insert','tests.project.compatibility.releases.jobs:insert',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','invite','tests.project.compatibility.releases.jobs:invite',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','ledger','tests.project.compatibility.releases.jobs:ledger',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','meet','tests.project.compatibility.releases.jobs:meet',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','move','tests.project.compatibility.releases.jobs:move',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','order','tests.project.compatibility.releases.jobs:order',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','price','tests.project.compatibility.releases.jobs:price',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','reindex','tests.project.compatibility.releases.jobs:reindex',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','rent','tests.project.compatibility.releases.jobs:rent',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','stream','tests.project.compatibility.releases.jobs:stream',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','summarize','tests.project.compatibility.releases.jobs:summarize',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','sync','tests.project.compatibility.releases.jobs:sync',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','transfer','tests.project.compatibility.releases.jobs:transfer',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','trip','tests.project.compatibility.releases.jobs:trip',NULL);
CREATE TABLE actorjobs_limit_keys (
	name VARCHAR(128) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	state TEXT, 
	used_at BIGINT NOT NULL, 
	PRIMARY KEY (name, namespace)
);
INSERT INTO "actorjobs_limit_keys" VALUES('account=cash','default',NULL,1767225600000000);
INSERT INTO "actorjobs_limit_keys" VALUES('account=savings','default',NULL,1767225600000000);
INSERT INTO "actorjobs_limit_keys" VALUES('unique:683b531f41ec88a2=#456b544b3d0328a1','default',NULL,1767225600000000);
INSERT INTO "actorjobs_limit_keys" VALUES('crm','default','{"starts":[],"attempts":"","until":null,"probe_started_at":null,"since":0,"pause":[1767225600000000,1767226200000000]}',1767225600000000);
INSERT INTO "actorjobs_limit_keys" VALUES('parcel=7','default',NULL,1767225600000000);
CREATE TABLE actorjobs_limit_settings (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	rule TEXT NOT NULL, 
	reason TEXT, 
	PRIMARY KEY (namespace, name)
);
CREATE TABLE actorjobs_messages (
	id BLOB CHECK (id IS NULL OR (typeof(id) = 'blob' AND length(id) = 16)) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	recipient_id BLOB CHECK (recipient_id IS NULL OR (typeof(recipient_id) = 'blob' AND length(recipient_id) = 16)) NOT NULL, 
	tenant VARCHAR(128) DEFAULT '' NOT NULL, 
	job VARCHAR(128) NOT NULL, 
	run_key VARCHAR(255), 
	name VARCHAR(100) NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	value TEXT NOT NULL, 
	hidden_fields TEXT, 
	"key" VARCHAR(255), 
	sender VARCHAR(128), 
	sent_at BIGINT NOT NULL, 
	expires_at BIGINT, 
	received_by VARCHAR(255), 
	reason TEXT, value_details TEXT, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_messages" VALUES(X'01A2F58377277561A10179D0CB5A0777','default',X'01A2F583771D73EE91AA6EBA6BE34F4D','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_messages" VALUES(X'01A2F58378E87D3DA9EADB409C6C8C1E','default',X'01A2F58378D172B7A141CF2CA7B2380F','','meet',NULL,'proposal','received','{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,1767225600000000,NULL,'wait_for(proposal)',NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_messages" VALUES(X'01A2F58378FF7681954F7D794A6234B3','default',X'01A2F58378F47557B4930F53BDE2841A','','meet',NULL,'proposal','received','{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,1767225600000000,NULL,'wait_for(proposal)',NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
CREATE TABLE actorjobs_operations (
	id INTEGER NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	action VARCHAR(32) NOT NULL, 
	target TEXT NOT NULL, 
	scope TEXT NOT NULL, 
	runs INTEGER, 
	processed INTEGER DEFAULT '0' NOT NULL, 
	total INTEGER DEFAULT '0' NOT NULL, 
	skipped INTEGER DEFAULT '0' NOT NULL, 
	failed TEXT, 
	notes TEXT, 
	error TEXT, 
	stopped_by VARCHAR(128), 
	seen_at BIGINT NOT NULL, 
	ended_at BIGINT, 
	PRIMARY KEY (id)
);
CREATE TABLE actorjobs_previews (
	id VARCHAR(64) NOT NULL, 
	part INTEGER NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	run_ids TEXT NOT NULL, 
	ends_at BIGINT NOT NULL, 
	PRIMARY KEY (id, part)
);
CREATE TABLE actorjobs_queues (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(100) NOT NULL, 
	is_paused BOOLEAN DEFAULT false NOT NULL, 
	concurrency INTEGER, 
	reason TEXT, 
	reconciler VARCHAR(36), 
	reconciler_expires_at BIGINT, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_queues" VALUES('default','default',0,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_queues" VALUES('default','paused',1,NULL,NULL,NULL,NULL);
CREATE TABLE actorjobs_runs (
	id BLOB CHECK (id IS NULL OR (typeof(id) = 'blob' AND length(id) = 16)) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	tenant VARCHAR(128) DEFAULT '' NOT NULL, 
	job VARCHAR(128) NOT NULL, 
	version INTEGER DEFAULT '1' NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	priority SMALLINT NOT NULL, 
	max_attempts INTEGER NOT NULL, 
	timeout DOUBLE, 
	payload TEXT NOT NULL, 
	unset_fields TEXT, 
	constructor_args TEXT, 
	retry TEXT, 
	retention DOUBLE, 
	tags TEXT, 
	meta TEXT, 
	traceparent BLOB CHECK (traceparent IS NULL OR (typeof(traceparent) = 'blob' AND length(traceparent) = 26)), 
	tracestate TEXT, 
	baggage TEXT, 
	parent BLOB CHECK (parent IS NULL OR (typeof(parent) = 'blob' AND length(parent) = 16)), 
	batch VARCHAR(44), 
	replay_of BLOB CHECK (replay_of IS NULL OR (typeof(replay_of) = 'blob' AND length(replay_of) = 16)), 
	replayed_as BLOB CHECK (replayed_as IS NULL OR (typeof(replayed_as) = 'blob' AND length(replayed_as) = 16)), 
	input_from BLOB CHECK (input_from IS NULL OR (typeof(input_from) = 'blob' AND length(input_from) = 16)), 
	work_key VARCHAR(255), 
	idempotency_key VARCHAR(255), 
	fingerprint VARCHAR(200), 
	kept_until BIGINT, 
	uniqueness_config TEXT, 
	latest_key VARCHAR(36), 
	first_inserted_at BIGINT, 
	inserted_at BIGINT NOT NULL, 
	insert_seq BIGINT DEFAULT '0' NOT NULL, 
	order_key VARCHAR(132), 
	has_stream BOOLEAN, 
	checkpoint TEXT, 
	seq INTEGER DEFAULT '1' NOT NULL, 
	failures INTEGER DEFAULT '0' NOT NULL, 
	lost_attempts INTEGER DEFAULT '0' NOT NULL, 
	available_at BIGINT NOT NULL, 
	expires_at BIGINT, 
	unique_digest VARCHAR(80), 
	order_rank SMALLINT, 
	partition_key VARCHAR(500) DEFAULT '' NOT NULL, 
	attempt INTEGER DEFAULT '0' NOT NULL, 
	claimed_at BIGINT, 
	claimed_by VARCHAR(64), 
	state VARCHAR(16) NOT NULL, 
	attempted_at BIGINT, 
	finished_at BIGINT, 
	progress TEXT, 
	progress_at BIGINT, 
	cancel_requested_at BIGINT, 
	cancel_forced_at BIGINT, 
	generation INTEGER DEFAULT '1' NOT NULL, 
	continued_at BIGINT, 
	reason TEXT, 
	error_group VARCHAR(16), 
	actor VARCHAR(160), 
	span_id BLOB CHECK (span_id IS NULL OR (typeof(span_id) = 'blob' AND length(span_id) = 8)), 
	trace_id BLOB CHECK (trace_id IS NULL OR (typeof(trace_id) = 'blob' AND length(trace_id) = 16)), 
	result TEXT, 
	started_attempt INTEGER DEFAULT '0' NOT NULL, 
	forgiven_losses INTEGER DEFAULT '0' NOT NULL, 
	order_at BIGINT, 
	order_inserted_at BIGINT, 
	result_version INTEGER, 
	first_payload TEXT, 
	first_version INTEGER, 
	root_traceparent BLOB CHECK (root_traceparent IS NULL OR (typeof(root_traceparent) = 'blob' AND length(root_traceparent) = 26)), 
	attempt_timeout DOUBLE, 
	expires_in DOUBLE, 
	canceled_with BLOB CHECK (canceled_with IS NULL OR (typeof(canceled_with) = 'blob' AND length(canceled_with) = 16)), 
	is_intermediate BOOLEAN, 
	costs VARCHAR(120), 
	abandoned_on VARCHAR(16), 
	is_overtaken BOOLEAN, 
	is_shared BOOLEAN, result_details TEXT, is_key_taken BOOLEAN, is_out_of_order BOOLEAN, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58374607FA3A0B648500A97A79B','encrypted','','meet',1,'default',4,5,NULL,'{"$encrypted": "JGn8DZRUDGHJzdwVwnMMlzJwAjn3kK6RzrEmPjVMXrscJ22GMLUUYTqhb+XiYeS1l2r8p59omeLZbrQ2J2bNCXbzmWRPDMkLrfc3yT2EHHTaV8ks1sbfv14zRWTg7LSUXUdZBw=="}','z:eJxrAAAAgQCBeyIkZW5jcnlwdGVkIjogIkpHbjhEWlJVREdISnpkd1Z3bk1NbCtqVzJsam1seENEeDNUWjJDQWl4OFgrdjUyZFg5aW8xMDhUMm92c3cyRWdWdUhXNWoyS0Nyd3hHaTkxKzlhVHFpQ3IxWi9EaitqenRGVU5UYnJrSDM4UHVtQXM1RFRYMlkveXNoY3lBWlJaVkZqQUd3PT0ifQ==',NULL,NULL,NULL,NULL,'{"$encrypted": "JGn8DZRUDGHJzdwVwnMMl8S9sCYGZVdQd+xi7SERdfFYCd0bigZFkBBufrU5wNjNhhG/lK++LI9UAtqbYWp3fA=="}',X'00BE8020B5982C9797A965F2B578EE3484FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376A77D37A6CB6893ADA461E9','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'006E8205408856D4DB179AD17FEE3A1D26FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0e404283-939e-517b-8244-75ac8e75c55a','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'"succeeded"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376AC74099F19234A9A1EFBCB','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'008989FF2C9B565EC3220931C5566F3248FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376AF7ABD9605D881539FAD96','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,NULL,'{"case":"queued"}',X'0050798AEFF144EF4A890D5C7A7B57800CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376B9773F98AD42A8F6251686','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,NULL,'{"case":"expired"}',X'0044C63A3AFFABD1F30604D2D61149DC72FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,4,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1.0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376C2711CB7B5B3B72F739A2F','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'00ADF274592025CD9B6651EC9BA26CCDACFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'fa0051b394a8a8cb',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376C67CA496A223A00DE2B6C6','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'00FDDAAFF06C69909F4CBFF7974EF32CD8FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,6,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','fa0051b394a8a8cb',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376CA7D2E848053B2F97672B4','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"running"}',X'00966A91BDF56075CB36D88C87679E9FE1FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58376D47A3FA6C433363A5E2940','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'00A828DEC4686775A480EF9BBB59488537FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,8,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58377197948BE8708C247BC9C5E','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'00E774B42DAE79E189EA9AB654BB4402AAFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583771D73EE91AA6EBA6BE34F4D','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'00AE2E2D37036BA488075060F44BC13D4BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58377347D63A4C1F78C55D06069','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link a"}',X'003C04378498B3FEB1C6BA178CB2BEFE2BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',NULL,NULL,'"a"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58377337B5A9C7BCD396E6284C2','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link b"}',X'003C04378498B3FEB1C6BA178CB2BEFE2BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2F58377347D63A4C1F78C55D06069',NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58377337EEBA25328AB985DD661','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link c"}',X'003C04378498B3FEB1C6BA178CB2BEFE2BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,13,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583776476BFB4CC9A3EC13F75E8','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'007EE243EBE3B400499EB7D03EDDC237ACFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2f583-773d-762d-9ea3-ac364c4b6115',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,15,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',NULL,NULL,'"member 1"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583777A781586472B61ECF51912','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'000FCD204101C08482858E2AA592EDBC13FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2f583-773d-762d-9ea3-ac364c4b6115',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,16,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583778B7B13B098CB0847785D56','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'006F53095A3119A3738D0F9C1D42BB8769FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,17,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'408c866cf7e2f7d7',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583782F7E7B8EF0FA11F00169B3','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00F01C91E2204F2250C3B70ADC74EB1638FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583783571DC8E0FB499459D1414','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'008321EED3A4C5EAC8F8CC5FDF754D0965FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837839717F8668E4B59DDBEC48','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'00F3150B186E368413178DCE9B22D98E4FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58378497341A8223D442C3FCB29','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'00EFB4050CFC4D791B72BCDAD7A6DB3361FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58378517FD6B996204D7B5E2A23','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'0073066318A72980F8E6C1AD5976598CFEFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,22,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583785D7FEAA447385EF26055EB','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while active"}',X'0055F923CFB56B13F7DD93E9383DB100CEFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,23,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837864795287960E854736FBD2','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while queued"}',X'004A43FE450E4123675A3AD7DFA8804C89FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["document"],"while_":"queued","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,24,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ac4da19e72528a9e9dd36477aa5f2603f226a2eeq',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583786B7EAAA27DFCD9ECEC7228','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique per period"}',X'000F13C41EFC0FA0D80CC84C858F2F95A4FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":3600.0,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,25,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369p.490896',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837887735085D951153B8BAEBA','default','','trip',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"compensated"}',X'00EAD87D51A8CB9CB3E3DE59F1ACB0CB26FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,26,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','af90f5e007dd41ca',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583788B75BBADF48705968954A5','default','','render',2,'default',4,5,NULL,'{"document":7,"locale":"en"}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique with a default"}',X'00B64F769445A9EA6EF5D8F1CCA859873CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null,"optional":{"locale":"50eac10e7966a04e"}}',NULL,NULL,1767225600000000,27,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,'v00000002b75f0e6bc11937cde48a347e523c369w',NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583788E74A5B9199E8B7A85E9B3','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 1"}',X'00D39A825C4ACAD33E6116BCAB0CF82D6CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,28,'account=savings',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,4,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','ef71c010cface211',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58378947EF1A4593F4B74397721','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 2"}',X'00652AFF88F7D33AB713C4A40658975C50FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,29,'account=savings',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=savings!',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583789A750595E10ABA1306332A','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled dependency"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependency"}',X'00FAFA78FEA73C5D8605E3B4CADA6D4FC1FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,30,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583789F75BBA9BB2A4DFBC52B18','default','','echo',1,'default',4,5,NULL,'{"text":"canceled dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependent"}',X'000A2247D1093CDDB80FBDC331FB9FD722FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,31,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'it waited for 01a2f583-789a-7505-95e1-0aba1306332a, which was canceled',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2F583789A750595E10ABA1306332A',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58378D172B7A141CF2CA7B2380F','default','','meet',1,'default',4,5,NULL,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}','z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=',NULL,NULL,NULL,NULL,'{"case":"details, succeeded"}',X'00D2769F835CB6BFCC218CC84253895A96FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,32,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/2',NULL,NULL,'[{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"},{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"},{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}]',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'a1f5189a.z:eJxbAQAAqQCpZUp5TE5qU3dNREEwTkRBM05OS3BWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzIxUUhDMk5wWUFNb0tDdm89',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58378F47557B4930F53BDE2841A','default','','meet',1,'default',4,5,NULL,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}','z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=',NULL,NULL,NULL,NULL,'{"case":"details, sleeping"}',X'00D08BA8B3C3C4CB8ECD228D9E3FAC7316FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,33,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F583790970DBAECF2136D0CBE28A','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled link"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled link a"}',X'00E18EF57DEE1C18F1A828122E2E389CDDFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,34,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2F5837909749188B76CAB5165672E',1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837909749188B76CAB5165672E','default','','append',1,'paused',4,5,NULL,'{"suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled link b"}',X'00E18EF57DEE1C18F1A828122E2E389CDDFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,35,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837961708AA51139ADFE9D464B','default','','price',1,'default',4,2,NULL,'{"product":7,"cents":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"earlier price"}',X'005DFFE4279DAAA943A669A717DD6B661CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["product"],"while_":"queued","period":null,"on_conflict":"replace","max_wait":null}','0c07efcb-5bcb-5d53-87bb-7c02aecc8e5b',NULL,1767225600000000,36,'unique:683b531f41ec88a2=#456b544b3d0328a1',NULL,NULL,2,1,0,1767226200000000,NULL,'cd7bc31d93c32d09be5357c6d1921e8f8416411401a2f583-7961-708a-a511-39adfe9d464b',0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'97f56fbe8df9e1c6',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837964707197F2D6BFA80650B2','default','','sync',1,'default',4,5,NULL,'{"contact":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"pausing"}',X'0067DC647480735D873712E6FC75C8765CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,37,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F58379657DAFA04A744AD81F522C','default','','move',1,'default',4,5,NULL,'{"parcel":7,"stop":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"overtaken"}',X'0000E7237024CF585B537C3460C6393113FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,38,'parcel=7',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','f1fae294ef636919',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837A027C6E98A886ABC0493FCB','default','','price',1,'default',4,2,NULL,'{"product":7,"cents":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"latest price"}',X'00EEE22CE69C9D31A3036FD977A236CC0DFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["product"],"while_":"queued","period":null,"on_conflict":"replace","max_wait":null}','0c07efcb-5bcb-5d53-87bb-7c02aecc8e5b',NULL,1767225600000000,40,'unique:683b531f41ec88a2=#456b544b3d0328a1',NULL,NULL,1,0,0,1767225600000000,NULL,'cd7bc31d93c32d09be5357c6d1921e8f84164114q',2,'~5unique:683b531f41ec88a2=#456b544b3d0328a1',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2F5837A0673A897BD18022D2C3E20','default','','sync',1,'default',4,5,NULL,'{"contact":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"paused"}',X'00443799C7AD3B2D4632CEB12F3BE73AA5FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,41,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5crm',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
CREATE TABLE actorjobs_schedules (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	timing TEXT NOT NULL, 
	envelope TEXT NOT NULL, 
	is_declared BOOLEAN NOT NULL, 
	schedules_digest VARCHAR(16), 
	previous_digests TEXT, 
	next_at BIGINT NOT NULL, 
	due_at BIGINT, 
	reason TEXT, 
	last_tick_at BIGINT, 
	last_run BLOB CHECK (last_run IS NULL OR (typeof(last_run) = 'blob' AND length(last_run) = 16)), 
	missed INTEGER DEFAULT '0' NOT NULL, 
	last_error TEXT, 
	state VARCHAR(16) DEFAULT 'active' NOT NULL, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_schedules" VALUES('default','report','{"cron":"15 0 * * *","tz":"UTC","every":null,"misfire":"one","overlap":"allow","jitter":0.0}','{"v":1,"job":"echo","version":1,"queue":"default","payload":{"text":"tick"},"unset_fields":null,"constructor_args":{},"tenant":null,"tracestate":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"batch":null,"is_intermediate":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"work_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"on_failed_key":null,"tags":[],"meta":{"case":"tick"},"script":"tests.project.compatibility.releases.jobs:echo","partition_key":"5","costs":null}',0,NULL,NULL,1767226500000000,1767226500000000,NULL,NULL,NULL,0,NULL,'active');
INSERT INTO "actorjobs_schedules" VALUES('default','weekend','{"cron":"0 9 * * SAT-SUN","tz":"UTC","every":null,"misfire":"one","overlap":"allow","jitter":0.0}','{"v":1,"job":"echo","version":1,"queue":"default","payload":{"text":"weekend"},"unset_fields":null,"constructor_args":{},"tenant":null,"tracestate":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"batch":null,"is_intermediate":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"work_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"on_failed_key":null,"tags":[],"meta":{"case":"weekend"},"script":"tests.project.compatibility.releases.jobs:echo","partition_key":"5","costs":null}',0,NULL,NULL,1767430800000000,1767430800000000,NULL,NULL,NULL,0,NULL,'active');
CREATE TABLE actorjobs_schema (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT actorjobs_schema_pkc PRIMARY KEY (version_num)
);
INSERT INTO "actorjobs_schema" VALUES('20270106');
CREATE TABLE actorjobs_sessions (
	digest VARCHAR(64) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	token_mac VARCHAR(64) NOT NULL, 
	ends_at BIGINT NOT NULL, 
	PRIMARY KEY (digest)
);
CREATE TABLE actorjobs_statistics (
	namespace VARCHAR(64) NOT NULL, 
	span INTEGER NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	job VARCHAR(128) NOT NULL, 
	succeeded BIGINT DEFAULT '0' NOT NULL, 
	failed BIGINT DEFAULT '0' NOT NULL, 
	dead_lettered BIGINT DEFAULT '0' NOT NULL, 
	within_0 BIGINT DEFAULT '0' NOT NULL, 
	within_1 BIGINT DEFAULT '0' NOT NULL, 
	within_2 BIGINT DEFAULT '0' NOT NULL, 
	within_3 BIGINT DEFAULT '0' NOT NULL, 
	within_4 BIGINT DEFAULT '0' NOT NULL, 
	within_5 BIGINT DEFAULT '0' NOT NULL, 
	within_6 BIGINT DEFAULT '0' NOT NULL, 
	within_7 BIGINT DEFAULT '0' NOT NULL, 
	within_8 BIGINT DEFAULT '0' NOT NULL, 
	within_9 BIGINT DEFAULT '0' NOT NULL, 
	within_10 BIGINT DEFAULT '0' NOT NULL, 
	within_11 BIGINT DEFAULT '0' NOT NULL, 
	PRIMARY KEY (namespace, span, at, queue, job)
);
CREATE TABLE actorjobs_steps (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	kind VARCHAR(16) NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	seq INTEGER NOT NULL, 
	branch TEXT NOT NULL, 
	attempt INTEGER NOT NULL, 
	failures INTEGER NOT NULL, 
	result TEXT, 
	error TEXT, 
	checkpoint TEXT, 
	hidden_fields TEXT, 
	source VARCHAR(100), 
	other_run BLOB CHECK (other_run IS NULL OR (typeof(other_run) = 'blob' AND length(other_run) = 16)), 
	due_at BIGINT, 
	started_at BIGINT, 
	at BIGINT NOT NULL, 
	role VARCHAR(16), 
	is_shielded BOOLEAN, result_details TEXT, 
	PRIMARY KEY (run_id, name)
);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58377197948BE8708C247BC9C5E','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F583771D73EE91AA6EBA6BE34F4D','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58377197948BE8708C247BC9C5E','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F583771D73EE91AA6EBA6BE34F4D','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F5837887735085D951153B8BAEBA','book','step','done',2,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F5837887735085D951153B8BAEBA','pay','step','failed',3,'',1,1,NULL,'{"name":"Fail","message":"The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 119, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":119,"function":"record","first_line":117,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}],"types":["actorjobs.errors.Fail","actorjobs.errors.FlowControl","actorjobs.errors._Picklable","builtins.Exception","builtins.BaseException"],"is_exhausted":false}',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,'raised',NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F5837887735085D951153B8BAEBA','unbook','compensation','done',5,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58378D172B7A141CF2CA7B2380F','book','step','done',2,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58378F47557B4930F53BDE2841A','book','step','done',2,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58378D172B7A141CF2CA7B2380F','wait_for(proposal)','wait','done',3,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,'proposal',NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58378F47557B4930F53BDE2841A','wait_for(proposal)','wait','done',3,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,'proposal',NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2F58378F47557B4930F53BDE2841A','sleep(cool off)','sleep','pending',4,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL,NULL);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2F58376CA7D2E848053B2F97672B4',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
CREATE TABLE actorjobs_submissions (
	digest VARCHAR(64) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	location TEXT, 
	ends_at BIGINT NOT NULL, 
	PRIMARY KEY (digest)
);
CREATE TABLE actorjobs_waits (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	source VARCHAR(100) NOT NULL, 
	awaited_id BLOB CHECK (awaited_id IS NULL OR (typeof(awaited_id) = 'blob' AND length(awaited_id) = 16)), 
	state VARCHAR(16) NOT NULL, 
	PRIMARY KEY (run_id, name, source)
);
INSERT INTO "actorjobs_waits" VALUES(X'01A2F58377197948BE8708C247BC9C5E','wait_for(approval)','approval',NULL,'message');
CREATE TABLE actorjobs_workers (
	id VARCHAR(64) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	host VARCHAR(255) NOT NULL, 
	boot_id VARCHAR(64) NOT NULL, 
	pid INTEGER NOT NULL, 
	lock_path TEXT, 
	started_at BIGINT NOT NULL, 
	last_heartbeat_at BIGINT NOT NULL, 
	died_at BIGINT, 
	blocking_run_id BLOB CHECK (blocking_run_id IS NULL OR (typeof(blocking_run_id) = 'blob' AND length(blocking_run_id) = 16)), 
	loop_lag DOUBLE DEFAULT 0 NOT NULL, 
	lease DOUBLE DEFAULT 15 NOT NULL, 
	is_draining BOOLEAN DEFAULT false NOT NULL, 
	schedules VARCHAR(16), 
	queues TEXT, 
	metadata TEXT, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',11319,NULL,1767225600000000,1767225720000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1,"transfer":1,"trip":1,"render":2,"rent":1,"invite":1,"meet":1,"price":1,"sync":1,"move":1},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"actors":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.3.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1},"car":{"concurrency":1},"unique:683b531f41ec88a2":{"concurrency":1},"crm":{"concurrency":1},"parcel":{"concurrency":1}},"limit_names":{"job=ledger":["account"],"job=insert":[],"job=transfer":["account"],"job=rent":["car"],"job=price":[],"job=sync":["crm"],"job=move":["parcel"]},"jobs_with_secrets":[],"secret_limits":{"account":false,"car":false,"unique:683b531f41ec88a2":false,"parcel":false},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886","job transfer":"#c1ecdac6a032bdc8","job rent":"#62bcb618236f91b7","job price":"#9456ec9bb5da2ce7","job sync":"#9261ceef0b969e70","job move":"#1a85cb61a5bc3852"},"held_runs":{},"retention":{"succeeded":604800.0,"dead_lettered":2592000.0,"canceled":604800.0,"expired":604800.0}}');
CREATE INDEX actorjobs_aliases_run ON actorjobs_aliases (run_id);
CREATE INDEX actorjobs_audit_log_action ON actorjobs_audit_log (namespace, action, id);
CREATE INDEX actorjobs_audit_log_at ON actorjobs_audit_log (namespace, at);
CREATE INDEX actorjobs_audit_log_namespace ON actorjobs_audit_log (namespace, id);
CREATE INDEX actorjobs_batches_ended ON actorjobs_batches (namespace, state, ended_at);
CREATE UNIQUE INDEX actorjobs_batches_key ON actorjobs_batches (namespace, "key", tenant, name);
CREATE INDEX actorjobs_batches_parent ON actorjobs_batches (parent, state);
CREATE INDEX actorjobs_dependencies_dependent ON actorjobs_dependencies (dependent_id);
CREATE INDEX actorjobs_events_run ON actorjobs_events (run_id, id);
CREATE INDEX actorjobs_messages_expires_at ON actorjobs_messages (namespace, expires_at) WHERE expires_at IS NOT NULL;
CREATE INDEX actorjobs_messages_inbox ON actorjobs_messages (recipient_id, state, name, sent_at, id);
CREATE INDEX actorjobs_messages_key ON actorjobs_messages (recipient_id, "key") WHERE "key" IS NOT NULL;
CREATE INDEX actorjobs_messages_run_key ON actorjobs_messages (run_key) WHERE run_key IS NOT NULL;
CREATE INDEX actorjobs_operations_seen ON actorjobs_operations (namespace, seen_at);
CREATE INDEX actorjobs_runs_batch ON actorjobs_runs (batch, state, id DESC) WHERE batch IS NOT NULL;
CREATE INDEX actorjobs_runs_due ON actorjobs_runs (namespace, queue, partition_key, priority, available_at, inserted_at, insert_seq) WHERE state IN ('scheduled', 'queued', 'retrying');
CREATE INDEX actorjobs_runs_ended ON actorjobs_runs (namespace, retention, state, finished_at) WHERE finished_at IS NOT NULL AND batch IS NULL;
CREATE INDEX actorjobs_runs_expiring ON actorjobs_runs (namespace, expires_at) WHERE expires_at IS NOT NULL AND state IN ('scheduled', 'queued', 'retrying');
CREATE UNIQUE INDEX actorjobs_runs_key ON actorjobs_runs (namespace, idempotency_key, tenant, job) WHERE idempotency_key IS NOT NULL;
CREATE INDEX actorjobs_runs_latest ON actorjobs_runs (latest_key, inserted_at) WHERE latest_key IS NOT NULL;
CREATE INDEX actorjobs_runs_listed ON actorjobs_runs (namespace, state, id, error_group) WHERE state NOT IN ('queued', 'running', 'succeeded');
CREATE INDEX actorjobs_runs_order ON actorjobs_runs (namespace, order_key, order_rank, available_at, inserted_at, insert_seq, id) WHERE order_key IS NOT NULL AND finished_at IS NULL;
CREATE INDEX actorjobs_runs_owned ON actorjobs_runs (claimed_by) WHERE state = 'running';
CREATE INDEX actorjobs_runs_parent ON actorjobs_runs (parent, id) WHERE parent IS NOT NULL;
CREATE INDEX actorjobs_runs_poison ON actorjobs_runs (namespace, queue) WHERE lost_attempts >= 2 AND state IN ('scheduled', 'queued', 'retrying');
CREATE UNIQUE INDEX actorjobs_runs_unique ON actorjobs_runs (namespace, tenant, job, unique_digest) WHERE unique_digest IS NOT NULL;
CREATE INDEX actorjobs_runs_position ON actorjobs_runs (namespace, order_rank, order_key, order_at, order_inserted_at, insert_seq, id) WHERE order_key IS NOT NULL AND order_at IS NOT NULL;
CREATE INDEX actorjobs_runs_tenant ON actorjobs_runs (tenant, id) WHERE tenant <> '';
CREATE INDEX actorjobs_schedules_due ON actorjobs_schedules (namespace, due_at);
CREATE INDEX actorjobs_waits_awaited ON actorjobs_waits (awaited_id) WHERE awaited_id IS NOT NULL;
CREATE INDEX actorjobs_waits_state ON actorjobs_waits (state);
CREATE INDEX actorjobs_workers_namespace ON actorjobs_workers (namespace, started_at);
COMMIT;

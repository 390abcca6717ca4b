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
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7881CA7D459E0BBC8636C27049',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 54, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":54,"function":"flaky","first_line":52,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7881B07978AE5E81A2671F44EB',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 54, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":54,"function":"flaky","first_line":52,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7882EE75988279DEEB636598E6',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7882E6704080C758A94483BBA4',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7885467A069063DE8B76937EF1',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 85, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":85,"function":"ledger","first_line":83,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7886A674009137819C2D88FCB8',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/1','{"name":"Fail","message":"The dead letter holds its key.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 111, in transfer\n    raise aj.Fail(\"The dead letter holds its key.\")\nactorjobs.errors.Fail: The dead letter holds its key.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":111,"function":"transfer","first_line":109,"code":["async def transfer(ctx: aj.JobContext, account: str, entry: int) -> None:","    if entry == 1 and ctx.attempt == 1:","        raise aj.Fail(\"The dead letter holds its key.\")","    calls.append(f\"transfer {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC78869577A2A329E275341359BA',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/10','{"name":"StepFailed","message":"Step ''pay'' failed after 1 try: Fail: The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 119, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n\nactorjobs.errors.StepFailed: Step ''pay'' failed after 1 try: Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":119,"function":"record","first_line":117,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7887E2728C8469C58D191E441D',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/3',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC78892978E3A2C453AD33DBDA0D',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/7','{"name":"ConnectionError","message":"The later price waits for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 171, in price\n    raise ConnectionError(\"The later price waits for this one.\")\nConnectionError: The later price waits for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":171,"function":"price","first_line":169,"code":["async def price(ctx: aj.JobContext, product: int, cents: int) -> int:","    if cents == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later price waits for this one.\")","    return cents"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC788932713F98F168785A4BEB06',1,'snoozed','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2FC7889417CD8B106525ADAB9F1D9',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/5','{"name":"Fail","message":"The next stop overtakes this dead letter.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 184, in move\n    raise aj.Fail(\"The next stop overtakes this dead letter.\")\nactorjobs.errors.Fail: The next stop overtakes this dead letter.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":184,"function":"move","first_line":182,"code":["async def move(parcel: int, stop: int) -> None:","    if stop == 1:","        raise aj.Fail(\"The next stop overtakes this dead letter.\")",""]}]}',NULL,NULL,NULL);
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
INSERT INTO "actorjobs_audit_log" VALUES(2,'default',1767225600000000,'code','code','cancel','run 01a2fc78-81e1-736b-a98f-660c99ffa352 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(4,'default',1767225600000000,'code','code','cancel','run 01a2fc78-86ca-77ae-918a-f1765ec54f46 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(5,'default',1767225600000000,'code','code','cancel','run 01a2fc78-880e-757e-a038-735a2671287c of append',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(6,'default',1767225600000000,'code','code','cancel','the links before run 01a2fc78-880e-757e-a038-735a2671287c of append',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(7,'default',1767225600000000,'code','code','put','schedule weekend',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(8,'default',1767225600000000,'code','code','delete','run 01a2fc78-8947-7bd9-9a28-289fa6ea0efe of move',1,NULL,NULL);
CREATE TABLE actorjobs_backlog (
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	waiting BIGINT NOT NULL, 
	PRIMARY KEY (namespace, at, queue)
);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'',14);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'default',4);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'paused',10);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'',15);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'default',6);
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
INSERT INTO "actorjobs_batches" VALUES(X'01A2FC78834D7F81A82DE49AE3E9BA5F','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2fc78-838c-741f-a29d-c75414a135b3","job":"summarize","version":1,"queue":"default","payload":{},"unset_fields":null,"constructor_args":{},"tenant":null,"traceparent":"00-d46c9e5d13dfdd73d03b10bd4a7fb7c3-ffffffffffffffff-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2fc78-834d-7f81-a82d-e49ae3e9ba5f","is_intermediate":null,"added_by":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"work_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.project.compatibility.releases.jobs:summarize","partition_key":"5","costs":null}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0,NULL);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	source_version INTEGER, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2FC78832275C68BD984AEF4FB8E67',X'01A2FC7883227BC59DFF36CA3232587A','["text"]',1);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2FC7886CA77AE918AF1765EC54F46',X'01A2FC7886F27B99B26C61EB5D267EA9',NULL,NULL);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2FC78880E70419256CB4D0647E750',X'01A2FC78880E757EA038735A2671287C','["text"]',1);
CREATE TABLE actorjobs_encryption (
	namespace VARCHAR(64) NOT NULL, 
	id VARCHAR(36) NOT NULL, 
	PRIMARY KEY (namespace, id)
);
INSERT INTO "actorjobs_encryption" VALUES('encrypted','01a2fc78-7860-775d-a73d-40236fded0a9');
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
INSERT INTO "actorjobs_events" VALUES(1,X'01A2FC7881E1736BA98F660C99FFA352',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2FC7886CA77AE918AF1765EC54F46',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(3,X'01A2FC7886F27B99B26C61EB5D267EA9',1767225600000000,'canceled','canceled',0,'{"reason":"it waited for 01a2fc78-86ca-77ae-918a-f1765ec54f46, which was canceled"}');
INSERT INTO "actorjobs_events" VALUES(4,X'01A2FC78880E757EA038735A2671287C',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(5,X'01A2FC78880E70419256CB4D0647E750',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(6,X'01A2FC78819B7ECDB028CCF17D16BC7C',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('7e8e880e-5654-484e-b0f0-b056e14b4ad3','20270102');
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
INSERT INTO "actorjobs_jobs" VALUES('default','update','tests.project.compatibility.releases.jobs:update',NULL);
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
INSERT INTO "actorjobs_messages" VALUES(X'01A2FC788306788EB30C1202350DF098','default',X'01A2FC7882EE75988279DEEB636598E6','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_messages" VALUES(X'01A2FC7887C97E98AC23B86611CA0D14','default',X'01A2FC7887867516B10C31AA8C7860CA','','meet',NULL,'proposal','received','{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,1767225600000000,NULL,'wait_for(proposal)',NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_messages" VALUES(X'01A2FC7887F474E29F4E9D143630372E','default',X'01A2FC7887E2728C8469C58D191E441D','','meet',NULL,'proposal','received','{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,1767225600000000,NULL,'wait_for(proposal)',NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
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
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC787857761C82C4B34E4415F35A','encrypted','','meet',1,'default',4,5,NULL,'{"$encrypted": "JGn8DY0AQMbN7CUs3u54AAGh0q85u+7zaO891MOHGjiil4ZwUHNg3BGLfAKiT1tos8tB8dZPn+J3DSCsPFz7nG4OjbvMZyRKjeMa1MDUdVqUvVnNcIkbjvoMmQTWrTGRG/cTnA=="}','z:eJxrAAAAgQCBeyIkZW5jcnlwdGVkIjogIkpHbjhEWTBBUU1iTjdDVXMzdTU0QU1UemJsYkM5WUpmelhhaU5rQk9aWUFCTTQ3bCtDRFZQOFlaTEFmRWd1RFpNU1gvbDV2Q2dsaEx3dGQrbHBFZk1DT1l3cG5KVXREY2hmKzNkeis0YVg4elBEZ0pWdzZLTXR0MjlucUU1WUxtcTF1M3l3PT0ifQ==',NULL,NULL,NULL,NULL,'{"$encrypted": "JGn8DY0AQMbN7CUs3u54AFFPFu5g3sOXeTTXykta0LfWFUlTR7HyaidWyoHEqEqYmOzZAdeLJvlyzfCS1eLYVQ=="}',X'007BAFB688DCEEF04A9C96564730A33315FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78814E7B8C98F603B2F1B2A0A8','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'001F2407705930BAF6AD5AFB87F14F87D7FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0e404283-939e-517b-8244-75ac8e75c55a','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'"succeeded"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78815C76F0BF0FEE1FB0207A1A','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'009501002593A5BC77338A804C37CAF05EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7881707329A8B48ED976C65E2D','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,NULL,'{"case":"queued"}',X'00E1A9A174516146C09A67D9732ECB3708FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78819B7ECDB028CCF17D16BC7C','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,NULL,'{"case":"expired"}',X'00C50A4F42ED36117DA75CF69833EC7973FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,4,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1.0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7881B07978AE5E81A2671F44EB','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'00D95C0E255F000E0F6CF9C369CE8B1277FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'cc492630f862836b',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7881CA7D459E0BBC8636C27049','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'004F5D5C2842E7CAE3CF69F765C820116AFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,6,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','cc492630f862836b',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7881D37B5A9056BD88E42CF0A6','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"running"}',X'000D04FBA4322FE677FB1FAFDA6B73CB98FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7881E1736BA98F660C99FFA352','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'00D00F2F3F961DFBA3417DA2D87BCFDBA6FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,8,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7882E6704080C758A94483BBA4','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'0045466D17CE6D8797D99F741BECB45016FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7882EE75988279DEEB636598E6','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'00010E3DED80EC418DA89348E6690D50D0FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78832D7BB7B01A979ABA697024','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link a"}',X'009F7D8D3C076018DBC7564B4C0963E08FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',NULL,NULL,'"a"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78832275C68BD984AEF4FB8E67','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link b"}',X'009F7D8D3C076018DBC7564B4C0963E08FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2FC78832D7BB7B01A979ABA697024',NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7883227BC59DFF36CA3232587A','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link c"}',X'009F7D8D3C076018DBC7564B4C0963E08FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,13,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7883D37CC8B2A053C37E66D1E5','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'00293C0E6268C2BF58F0AD0FDC825C25DAFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2fc78-834d-7f81-a82d-e49ae3e9ba5f',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,15,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',NULL,NULL,'"member 1"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7885017C9D83490980504B7FD1','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'00FA2E852F3029ABAF4EF480299C83395EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2fc78-834d-7f81-a82d-e49ae3e9ba5f',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,16,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7885467A069063DE8B76937EF1','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'0087B4662866112F782959DE48BB40DF24FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,17,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'feb66a766523ced5',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78857C768D8EE66F0DEA5D27AE','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00D46EC1C28E2EEEE78BE3318B93BB1121FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78859A70278F10B0082829ACCA','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'001AEC32A47786A68FE27D29A1860C7CE2FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7885BA73D7BE2D7EDCAA1557EB','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'000908E51483F017CD37C015B2E0AAEB3BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7885FD7EF88109D94997D860F2','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'0095A6A857C3180F607E5D4A5CC24530DEFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78861976CAA925082B6E82313E','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'00BF1194194B0592882F64F3C634764C6FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,22,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788632731496025D2782FA60DA','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while active"}',X'0052A2DF8E162C87C847105A395B0E7BD5FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,23,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7886407CA596E8807B37990445','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while queued"}',X'00FE2A061A5F6F226099611303F22B5CABFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["document"],"while_":"queued","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,24,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ac4da19e72528a9e9dd36477aa5f2603f226a2eeq',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78865373C899613FCF5D255F95','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique per period"}',X'006355A7CD38BA1A7CE912AE11F2B42AB0FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":3600.0,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,25,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369p.490896',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78869577A2A329E275341359BA','default','','trip',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"compensated"}',X'008653BB097D2E1D33FE77A46B8D9769E7FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,26,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','3305441ab81f2666',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78869E7FE3A3C3AADD19E9056B','default','','render',2,'default',4,5,NULL,'{"document":7,"locale":"en"}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique with a default"}',X'006A8B850595536130D629B2DD3F6E7291FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null,"optional":{"locale":"50eac10e7966a04e"}}',NULL,NULL,1767225600000000,27,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,'v00000002b75f0e6bc11937cde48a347e523c369w',NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7886A674009137819C2D88FCB8','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 1"}',X'00A9AB593222CB1310FFA157544DD71396FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,28,'account=savings',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,4,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','0ad79aecc7205607',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7886BD7E2D92AD57F21530E57F','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 2"}',X'00118F13A682F59ED0640D788849E0D21EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,29,'account=savings',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=savings!',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7886CA77AE918AF1765EC54F46','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled dependency"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependency"}',X'0031A26A9C1319BD9366FAAE5E81666323FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,30,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7886F27B99B26C61EB5D267EA9','default','','echo',1,'default',4,5,NULL,'{"text":"canceled dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependent"}',X'008CD827146E0FE3D14CA11050973FF34EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,31,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'it waited for 01a2fc78-86ca-77ae-918a-f1765ec54f46, which was canceled',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2FC7886CA77AE918AF1765EC54F46',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7887867516B10C31AA8C7860CA','default','','meet',1,'default',4,5,NULL,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}','z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=',NULL,NULL,NULL,NULL,'{"case":"details, succeeded"}',X'00268EE35198A407001BACC7ED9AB60E83FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,32,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/2',NULL,NULL,'[{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"},{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"},{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}]',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'a1f5189a.z:eJxbAQAAqQCpZUp5TE5qU3dNREEwTkRBM05OS3BWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzIxUUhDMk5wWUFNb0tDdm89',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7887E2728C8469C58D191E441D','default','','meet',1,'default',4,5,NULL,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}','z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=',NULL,NULL,NULL,NULL,'{"case":"details, sleeping"}',X'00B46EBBA2E7F77CEE4C6AD5A84B63E4E3FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,33,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78880E70419256CB4D0647E750','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled link"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled link a"}',X'002A613589CE6B0EFEB1CF646994FD2269FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,34,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2FC78880E757EA038735A2671287C',1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78880E757EA038735A2671287C','default','','append',1,'paused',4,5,NULL,'{"suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled link b"}',X'002A613589CE6B0EFEB1CF646994FD2269FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,35,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC78892978E3A2C453AD33DBDA0D','default','','price',1,'default',4,2,NULL,'{"product":7,"cents":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"earlier price"}',X'0033E5456AE9072403B7DECF49F134EDADFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["product"],"while_":"queued","period":null,"on_conflict":"replace","max_wait":null}','0c07efcb-5bcb-5d53-87bb-7c02aecc8e5b',NULL,1767225600000000,36,'unique:683b531f41ec88a2=#456b544b3d0328a1',NULL,NULL,2,1,0,1767226200000000,NULL,'cd7bc31d93c32d09be5357c6d1921e8f8416411401a2fc78-8929-78e3-a2c4-53ad33dbda0d',0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'2c79d6a19455e3d2',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788932713F98F168785A4BEB06','default','','sync',1,'default',4,5,NULL,'{"contact":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"pausing"}',X'002A7BA19E59FE1DFDDA946EC13F116A17FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,37,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5crm',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC7889417CD8B106525ADAB9F1D9','default','','move',1,'default',4,5,NULL,'{"parcel":7,"stop":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"overtaken"}',X'00E9439536C54BB2E41E5B0732D7E9262BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,38,'parcel=7',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','4aa7c0db0a6a22dc',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788AD3713BAF60DF43AA33BA0D','default','','price',1,'default',4,2,NULL,'{"product":7,"cents":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"latest price"}',X'003FAE40BD0DD7B4613AD27D2C9C561550FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["product"],"while_":"queued","period":null,"on_conflict":"replace","max_wait":null}','0c07efcb-5bcb-5d53-87bb-7c02aecc8e5b',NULL,1767225600000000,40,'unique:683b531f41ec88a2=#456b544b3d0328a1',NULL,NULL,1,0,0,1767225600000000,NULL,'cd7bc31d93c32d09be5357c6d1921e8f84164114q',2,'~5unique:683b531f41ec88a2=#456b544b3d0328a1',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788ADD785E9963FFBF5A55A058','default','','sync',1,'default',4,5,NULL,'{"contact":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"paused"}',X'00D5C2B09A5A9A4FECA13DB32383532A81FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,41,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5crm',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788BD57F35BFC7FC88C1D5DDDE','default','','update',1,'default',4,5,NULL,'{}','z:eJwDAAAAAAFlSnlMTmpJeU5qUTJNakUxMTZtdWpRVUFHSlVEcW5pY3ExYnl5ODlMRGFrc1NMVXF5QUN5bEt5aURXSnJBVnlqQitVPQ==',NULL,NULL,NULL,NULL,'{"case":"cleared, succeeded"}',X'000406C12B4F73DF3C10E262AF8E5B2CD1FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,42,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'{}',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'30c5f36b.z:eJwDAAAAAAFlSnlMTmpJeU5qUTJNakUxMTZtdWpRVUFHSlVEcW5pY3ExYnl5ODlMRGFrc1NMVXF5QUN5bEt5aURXSnJBVnlqQitVPQ==',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2FC788BE37107A18798C7FF822085','default','','update',1,'default',4,5,NULL,'{}','z:eJwDAAAAAAFlSnlMTmpJeU5qUTJNakUxMTZtdWpRVUFHSlVEcW5pY3ExYnl5ODlMRGFrc1NMVXF5QUN5bEt5aURXSnJBVnlqQitVPQ==',NULL,NULL,NULL,NULL,'{"case":"cleared, scheduled"}',X'003AFC65B0AF7E95C4D0CD2D22B15E5AA4FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,43,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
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
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7882E6704080C758A94483BBA4','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7882EE75988279DEEB636598E6','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7882E6704080C758A94483BBA4','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7882EE75988279DEEB636598E6','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC78869577A2A329E275341359BA','book','step','done',2,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC78869577A2A329E275341359BA','pay','step','failed',3,'',1,1,NULL,'{"name":"Fail","message":"The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 119, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":119,"function":"record","first_line":117,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}],"types":["actorjobs.errors.Fail","actorjobs.errors.FlowControl","actorjobs.errors._Picklable","builtins.Exception","builtins.BaseException"],"is_exhausted":false}',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,'raised',NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC78869577A2A329E275341359BA','unbook','compensation','done',5,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7887867516B10C31AA8C7860CA','book','step','done',2,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7887E2728C8469C58D191E441D','book','step','done',2,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7887867516B10C31AA8C7860CA','wait_for(proposal)','wait','done',3,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,'proposal',NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7887E2728C8469C58D191E441D','wait_for(proposal)','wait','done',3,'',1,0,'{"starts_at":"2026-03-28T09:00:00+01:00","room":"lobby"}',NULL,NULL,NULL,'proposal',NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,'0a611bce.z:eJxrAAAAgQCBZUp5TE5qWXpNelF3TmpRd05OYXBWbkl0TGNvdlNOVjNTaTNLeWN4VHNvbzJpYTJOQlFDaVdnbzY=');
INSERT INTO "actorjobs_steps" VALUES(X'01A2FC7887E2728C8469C58D191E441D','sleep(cool off)','sleep','pending',4,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL,NULL);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2FC7881D37B5A9056BD88E42CF0A6',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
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
INSERT INTO "actorjobs_waits" VALUES(X'01A2FC7882E6704080C758A94483BBA4','wait_for(approval)','approval',NULL,'message');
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
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',32592,NULL,1767225600000000,1767225720000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1,"transfer":1,"trip":1,"render":2,"rent":1,"invite":1,"meet":1,"price":1,"sync":1,"move":1,"update":1},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"actors":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.4.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1},"car":{"concurrency":1},"unique:683b531f41ec88a2":{"concurrency":1},"crm":{"concurrency":1},"parcel":{"concurrency":1}},"limit_names":{"job=ledger":["account"],"job=insert":[],"job=transfer":["account"],"job=rent":["car"],"job=price":[],"job=sync":["crm"],"job=move":["parcel"]},"jobs_with_secrets":[],"secret_limits":{"account":false,"car":false,"unique:683b531f41ec88a2":false,"parcel":false},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886","job transfer":"#c1ecdac6a032bdc8","job rent":"#62bcb618236f91b7","job price":"#9456ec9bb5da2ce7","job sync":"#9261ceef0b969e70","job move":"#1a85cb61a5bc3852"},"held_runs":{},"retention":{"succeeded":604800.0,"dead_lettered":2592000.0,"canceled":604800.0,"expired":604800.0}}');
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

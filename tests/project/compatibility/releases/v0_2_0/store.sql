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
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE5CE712BBF7FD8B3B22F2993',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE5CB7CC098DB5EDC697DDCD2',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE60A772CA3B674D9B6E683EF',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE60E7E00880D0D7E9C14CB6F',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE65C74AAA863C543E3FDCB96',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 73, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":73,"function":"ledger","first_line":71,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE6AF7CE3B9CEE6E3CAB47ECD',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/1','{"name":"Fail","message":"The dead letter holds its key.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 99, in transfer\n    raise aj.Fail(\"The dead letter holds its key.\")\nactorjobs.errors.Fail: The dead letter holds its key.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":99,"function":"transfer","first_line":97,"code":["async def transfer(ctx: aj.JobContext, account: str, entry: int) -> None:","    if entry == 1 and ctx.attempt == 1:","        raise aj.Fail(\"The dead letter holds its key.\")","    calls.append(f\"transfer {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E2BBE6A87FD3BA451309DCB3FCFF',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/10','{"name":"StepFailed","message":"Step ''pay'' failed after 1 try: Fail: The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 107, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n\nactorjobs.errors.StepFailed: Step ''pay'' failed after 1 try: Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":107,"function":"record","first_line":105,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}]}',NULL,NULL,NULL);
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
INSERT INTO "actorjobs_audit_log" VALUES(2,'default',1767225600000000,'code','code','cancel','run 01a2e2bb-e5d3-7d72-a936-0ee23aa05c7f of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(4,'default',1767225600000000,'code','code','cancel','run 01a2e2bb-e6b7-7801-a348-a44116e551fe of echo',1,NULL,NULL);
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
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'',12);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'default',3);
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
INSERT INTO "actorjobs_batches" VALUES(X'01A2E2BBE62376618086B2AB370B38B8','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2e2bb-e633-7ec7-a0e2-f4ce77cc02bf","job":"summarize","version":1,"queue":"default","payload":{},"unset_fields":null,"constructor_args":{},"tenant":null,"traceparent":"00-74f5f04f9ed89cde87fa88221542d0e8-ffffffffffffffff-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2e2bb-e623-7661-8086-b2ab370b38b8","is_intermediate":null,"added_by":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"work_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.project.compatibility.releases.jobs:summarize","partition_key":"5","costs":null}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0,NULL);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	source_version INTEGER, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2E2BBE61E78348BBE2CB95E753B53',X'01A2E2BBE61E79E49E9F2D92E946B9A3','["text"]',1);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2E2BBE6B77801A348A44116E551FE',X'01A2E2BBE6B87A51900DA2EADA2DBD90',NULL,NULL);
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
INSERT INTO "actorjobs_events" VALUES(1,X'01A2E2BBE5D37D72A9360EE23AA05C7F',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2E2BBE6B77801A348A44116E551FE',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(3,X'01A2E2BBE6B87A51900DA2EADA2DBD90',1767225600000000,'canceled','canceled',0,'{"reason":"it waited for 01a2e2bb-e6b7-7801-a348-a44116e551fe, which was canceled"}');
INSERT INTO "actorjobs_events" VALUES(4,X'01A2E2BBE5C673A58877A84BBC66A543',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('777bafa0-a4fe-40c3-9cc2-87c7e24545bc','20270102');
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
INSERT INTO "actorjobs_jobs" VALUES('default','ledger','tests.project.compatibility.releases.jobs:ledger',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','order','tests.project.compatibility.releases.jobs:order',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','reindex','tests.project.compatibility.releases.jobs:reindex',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','stream','tests.project.compatibility.releases.jobs:stream',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','summarize','tests.project.compatibility.releases.jobs:summarize',NULL);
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
	reason TEXT, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_messages" VALUES(X'01A2E2BBE61A7357B4656B5F2FEE25B8','default',X'01A2E2BBE60E7E00880D0D7E9C14CB6F','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL);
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
	is_shared BOOLEAN, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5B3751394A5F4D108DEA393','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'00BCEB2F0184DAB7982848C1F1E1352184FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0e404283-939e-517b-8244-75ac8e75c55a','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'"succeeded"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5B77A61BBC103DBB589574A','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'004533EDF946F8BC51FA7C197079B6F414FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5C0757E93DA96E70E02E8A6','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,NULL,'{"case":"queued"}',X'0083AF4747DA907922F121E948B00CE01BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5C673A58877A84BBC66A543','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,NULL,'{"case":"expired"}',X'00F4E2776D5BB5BF10F33EC9D969E73F31FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1.0,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5CB7CC098DB5EDC697DDCD2','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'001F8C0DC674DD0FEF6A267BD30A59CCA7FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,4,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'fa0051b394a8a8cb',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5CE712BBF7FD8B3B22F2993','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'0089B8058ED9CD68F34D9534B1F3525D10FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','fa0051b394a8a8cb',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5CF7FAC840C89E76012E347','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"running"}',X'00BF34969FA054856AE6EBFF981533BDB2FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,6,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE5D37D72A9360EE23AA05C7F','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'00A0F2196487B931C94BC6F9B9D4EB0049FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE60A772CA3B674D9B6E683EF','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'00F5DC24F190B957346995CAEA7521F123FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,8,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE60E7E00880D0D7E9C14CB6F','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'00D79ECA5FE82936FFCA048C00813CBD99FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE61F775396E50B772216236D','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link a"}',X'00934AF692897A89F2929A387D47A70B6EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',NULL,NULL,'"a"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE61E78348BBE2CB95E753B53','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link b"}',X'0027B82457CF546B89661D0CC1B3BF45D9FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E2BBE61F775396E50B772216236D',NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE61E79E49E9F2D92E946B9A3','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link c"}',X'0096D0D80EF13D074948BC8B0CEE476317FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE64477BEBB5C58E9922C68FC','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'0062B9E8CEC3D0E46E8C5EFFE8A0E2747CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e2bb-e623-7661-8086-b2ab370b38b8',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,14,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',NULL,NULL,'"member 1"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE648772EB08F5ACB9642C440','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'001EEF7BBAA5774142F9348B3AB1230DFCFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e2bb-e623-7661-8086-b2ab370b38b8',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,15,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE65C74AAA863C543E3FDCB96','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'009C7C08F67F5EB3C816E38DA68A9B74D1FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,16,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'408c866cf7e2f7d7',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6737AD4B1276465607F33CA','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00635495059C336D212AF38D404E069267FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,17,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE67C7A16AAB488B33B4770C3','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'008DD8BED530BE309C0E22FA6829789235FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE68778CBB8682CE5F57DB98D','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'006875C684EB569F19CA9C1D10BE893C8FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE68C79359FA68B5B25DA1452','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'000513D5D9F1CC49E93BFD798653EE00ABFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE68E7FDBBC3769BD06F039A9','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'009C6D4CD32F4911AD442D4FF69F41BDE5FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE692770289AFA7557926F11B','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while active"}',X'00BE8A2344F7B198FCB3FA6A35B1BFB3A6FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,22,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE69479DABC4DE9E7A6A979FA','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while queued"}',X'003493943B4DBB46EB3788C2CE400232B5FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["document"],"while_":"queued","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,23,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ac4da19e72528a9e9dd36477aa5f2603f226a2eeq',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE69878FDBCFDD06C562E92AB','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique per period"}',X'00155C67D07940301604BAE781FB6ACF80FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":3600.0,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,24,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369p.490896',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6A87FD3BA451309DCB3FCFF','default','','trip',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"compensated"}',X'00BF382BB660A6DF0D0BB592CB343BA0B4FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,25,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','af90f5e007dd41ca',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6AE7C8CAE7D2DC3591D6486','default','','render',2,'default',4,5,NULL,'{"document":7,"locale":"en"}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique with a default"}',X'00335E9C6EE4803FF346279B6323EADF7BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null,"optional":{"locale":"50eac10e7966a04e"}}',NULL,NULL,1767225600000000,26,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,'v00000002b75f0e6bc11937cde48a347e523c369w',NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6AF7CE3B9CEE6E3CAB47ECD','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 1"}',X'0075E14DB5B8327D407A70D859C7A88BD4FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,27,'account=savings',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,4,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','ef71c010cface211',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6B17751AA87108E9E6862FE','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 2"}',X'00ACBF71E5835845E390DF9ADF2236A649FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,28,'account=savings',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=savings!',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6B77801A348A44116E551FE','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled dependency"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependency"}',X'00A45A7E56C7FCD8D6AAF6994293FA6F17FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,29,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E2BBE6B87A51900DA2EADA2DBD90','default','','echo',1,'default',4,5,NULL,'{"text":"canceled dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependent"}',X'005FD646FE6927D57A12C05E9A38C0E494FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,30,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'it waited for 01a2e2bb-e6b7-7801-a348-a44116e551fe, which was canceled',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E2BBE6B77801A348A44116E551FE',NULL,NULL,NULL,NULL,NULL);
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
CREATE TABLE actorjobs_schema (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT actorjobs_schema_pkc PRIMARY KEY (version_num)
);
INSERT INTO "actorjobs_schema" VALUES('20270102');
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
	is_shielded BOOLEAN, 
	PRIMARY KEY (run_id, name)
);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE60A772CA3B674D9B6E683EF','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE60E7E00880D0D7E9C14CB6F','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE60A772CA3B674D9B6E683EF','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE60E7E00880D0D7E9C14CB6F','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE6A87FD3BA451309DCB3FCFF','book','step','done',2,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE6A87FD3BA451309DCB3FCFF','pay','step','failed',3,'',1,1,NULL,'{"name":"Fail","message":"The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 107, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":107,"function":"record","first_line":105,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}],"types":["actorjobs.errors.Fail","actorjobs.errors.FlowControl","actorjobs.errors._Picklable","builtins.Exception","builtins.BaseException"],"is_exhausted":false}',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,'raised',NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E2BBE6A87FD3BA451309DCB3FCFF','unbook','compensation','done',5,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2E2BBE5CF7FAC840C89E76012E347',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
CREATE TABLE actorjobs_waits (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	source VARCHAR(100) NOT NULL, 
	awaited_id BLOB CHECK (awaited_id IS NULL OR (typeof(awaited_id) = 'blob' AND length(awaited_id) = 16)), 
	state VARCHAR(16) NOT NULL, 
	PRIMARY KEY (run_id, name, source)
);
INSERT INTO "actorjobs_waits" VALUES(X'01A2E2BBE60A772CA3B674D9B6E683EF','wait_for(approval)','approval',NULL,'message');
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
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',11593,NULL,1767225600000000,1767225720000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1,"transfer":1,"trip":1,"render":2},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"actors":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.2.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1}},"limit_names":{"job=ledger":["account"],"job=insert":[],"job=transfer":["account"]},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886","job transfer":"#c1ecdac6a032bdc8"},"held_runs":{},"retention":{"succeeded":604800.0,"dead_lettered":2592000.0,"canceled":604800.0,"expired":604800.0}}');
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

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
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76EC9367BE6A160C806BBB63D7B',1,'failed','dead_lettered',1767225600000000,1767225600000000,'vm-7525-70c1ec3e5354','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76EC9377F39A1A440219FE17F99',1,'failed','dead_lettered',1767225600000000,1767225600000000,'vm-7525-70c1ec3e5354','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76EC9AA7E6A9E4CBEA591E4FDED',1,'failed','dead_lettered',1767225600000000,1767225600000000,'vm-7525-70c1ec3e5354','default/4','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76EC9BB7E7788D72026DCA22299',1,'failed','retrying',1767225600000000,1767225600000000,'vm-7525-70c1ec3e5354','default/6','{"name":"ConnectionError","message":"The parent is canceled while it waits for its retry.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 136, in invite\n    raise ConnectionError(\"The parent is canceled while it waits for its retry.\")\nConnectionError: The parent is canceled while it waits for its retry.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":136,"function":"invite","first_line":134,"code":["    await echo.options(queue=\"paused\", idempotency_key=\"invitation\", meta={\"case\": \"child\"}).dispatch(\"invited\")","    if ctx.attempt == 1:","        raise ConnectionError(\"The parent is canceled while it waits for its retry.\")",""]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76EC9AE7BD3BA71A7D0410ADDD9',1,'failed','dead_lettered',1767225600000000,1767225600000000,'vm-7525-70c1ec3e5354','default/5','{"name":"StepFailed","message":"Step ''pay'' failed after 1 try: Fail: The reservation stands.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 121, in record\n    raise aj.Fail(\"The reservation stands.\")\nactorjobs.errors.Fail: The reservation stands.\n\nactorjobs.errors.StepFailed: Step ''pay'' failed after 1 try: Fail: The reservation stands.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":121,"function":"record","first_line":119,"code":["    async def record(step: str) -> None:","        if step == \"pay\" and ctx.meta[\"case\"] == \"durable, key taken\":","            raise aj.Fail(\"The reservation stands.\")","        calls.append(f\"{step} {car}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECB6B7921AC4CCA9B9372E180',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECB69783D83FB59FEF54E2E98',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECB8F7726A1C8849CDC19C113',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECB9370B2B371890859BCFE55',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECBCA7E96AD4C3AD41DA2087F',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 73, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":73,"function":"ledger","first_line":71,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECBF87F538734A3C0B4234D60',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/1','{"name":"Fail","message":"The dead letter holds its key.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 99, in transfer\n    raise aj.Fail(\"The dead letter holds its key.\")\nactorjobs.errors.Fail: The dead letter holds its key.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":99,"function":"transfer","first_line":97,"code":["async def transfer(ctx: aj.JobContext, account: str, entry: int) -> None:","    if entry == 1 and ctx.attempt == 1:","        raise aj.Fail(\"The dead letter holds its key.\")","    calls.append(f\"transfer {entry}\")"]}]}',NULL,NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2E76ECBF572898C7C7FAE8671444D',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/10','{"name":"StepFailed","message":"Step ''pay'' failed after 1 try: Fail: The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 107, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n\nactorjobs.errors.StepFailed: Step ''pay'' failed after 1 try: Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":107,"function":"record","first_line":105,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}]}',NULL,NULL,NULL);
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
INSERT INTO "actorjobs_audit_log" VALUES(1,'converted',1767225600000000,'code','code','pause','queue paused',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(2,'converted',1767225601000000,'code','code','cancel','run 01a2e76e-c9b1-7b32-bd2f-db825b828f00 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'converted',1767225601000000,'code','code','cancel','run 01a2e76e-c9de-7568-afdb-79a5fc0fa011 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(4,'converted',1767225611000000,'code','code','cancel','batch 01a2e76e-c9c4-75c1-b9e1-d7515548cc4a',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(5,'converted',1767225611000000,'code','code','cancel','run 01a2e76e-c9bb-7e77-88d7-2026dca22299 of invite',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(6,'converted',1767225611000000,'code','code','cancel','the children of run 01a2e76e-c9bb-7e77-88d7-2026dca22299 of invite',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(7,'converted',1767225611000000,'code','code','cancel','run 01a2e76e-caef-7e57-862e-161291fa4a93 of flaky',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(8,'converted',1767225611000000,'code','code','delete','run 01a2e76e-caef-7e57-862e-161291fa4a93 of flaky',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(9,'default',1767225600000000,'code','code','pause','queue paused',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(10,'default',1767225600000000,'code','code','cancel','run 01a2e76e-cb7a-7bb3-bd20-237e74e37971 of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(11,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(12,'default',1767225600000000,'code','code','cancel','run 01a2e76e-cbfc-790a-b46a-825c643d630b of echo',1,NULL,NULL);
CREATE TABLE actorjobs_backlog (
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	waiting BIGINT NOT NULL, 
	PRIMARY KEY (namespace, at, queue)
);
INSERT INTO "actorjobs_backlog" VALUES('converted',1767225600000000,'',5);
INSERT INTO "actorjobs_backlog" VALUES('converted',1767225600000000,'paused',5);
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
INSERT INTO "actorjobs_batches" VALUES(X'01A2E76EC9C475C1B9E1D7515548CC4A','converted','','outer',NULL,NULL,NULL,'failed','[{"v":1,"id":"01a2e76e-c9d1-70b1-a5c6-94c59568ea25","job":"echo","version":1,"queue":"default","payload":{"text":"callback"},"unset_fields":null,"constructor_args":{},"tenant":null,"traceparent":"00-529bc49e942ea3a1dfce8b8e6cb6e817-ffffffffffffffff-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2e76e-c9c4-75c1-b9e1-d7515548cc4a","is_intermediate":null,"added_by":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"deduplication_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.project.compatibility.releases.jobs:echo","partition_key":"5","costs":null}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,1767225611000000,1767225611000000,0,0,NULL);
INSERT INTO "actorjobs_batches" VALUES(X'01A2E76EC9E372AABD6C76295D96E689','converted','','inner',NULL,NULL,X'01A2E76EC9C475C1B9E1D7515548CC4A','failed',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,1767225611000000,1767225611000000,0,0,NULL);
INSERT INTO "actorjobs_batches" VALUES(X'01A2E76ECBA67D8895190C799C750E09','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2e76e-cba9-7867-aa0e-0ba2df13a8c0","job":"summarize","version":1,"queue":"default","payload":{},"unset_fields":null,"constructor_args":{},"tenant":null,"traceparent":"00-2b44c1be95081f8518aa82c1345ba49e-ffffffffffffffff-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2e76e-cba6-7d88-9519-0c799c750e09","is_intermediate":null,"added_by":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"deduplication_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.project.compatibility.releases.jobs:summarize","partition_key":"5","costs":null}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0,NULL);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	source_version INTEGER, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2E76EC9B17B32BD2FDB825B828F00',X'01A2E76EC9B478529E86902DD9DD65B6',NULL,NULL);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2E76ECB9F7BF8B6D0A695D5958CD3',X'01A2E76ECB9F7FEEA742222646C7EA2F','["text"]',1);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2E76ECBFC790AB46A825C643D630B',X'01A2E76ECBFF79A8897DDFAC5BB68071',NULL,NULL);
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
INSERT INTO "actorjobs_events" VALUES(1,X'01A2E76EC9B17B32BD2FDB825B828F00',1767225601000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2E76EC9B478529E86902DD9DD65B6',1767225601000000,'canceled','canceled',0,'{"reason":"it waited for 01a2e76e-c9b1-7b32-bd2f-db825b828f00, which was canceled"}');
INSERT INTO "actorjobs_events" VALUES(3,X'01A2E76EC9DE7568AFDB79A5FC0FA011',1767225601000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(4,X'01A2E76EC9EA7967A85172AC5D103BC6',1767225611000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(5,X'01A2E76EC9D57AF891CAEF7B2C63FD62',1767225611000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(6,X'01A2E76EC9BB7E7788D72026DCA22299',1767225611000000,'canceled','canceled',1,NULL);
INSERT INTO "actorjobs_events" VALUES(7,X'01A2E76EC9D275C5B64167B698805913',1767225611000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(8,X'01A2E76EC9367BE6A160C806BBB63D7B',1767225611000000,'key_released','dead_lettered',1,'{"to":"01a2e76e-cadc-71a4-8e3c-aaf63afe187f"}');
INSERT INTO "actorjobs_events" VALUES(9,X'01A2E76EC9377F39A1A440219FE17F99',1767225611000000,'key_released','dead_lettered',1,'{"to":"01a2e76e-caef-7e57-862e-161291fa4a93"}');
INSERT INTO "actorjobs_events" VALUES(10,X'01A2E76EC9AE7BD3BA71A7D0410ADDD9',1767225611000000,'key_released','dead_lettered',1,'{"to":"01a2e76e-cb12-70f8-8ea1-59fb0df07816"}');
INSERT INTO "actorjobs_events" VALUES(11,X'01A2E76EC9B478529E86902DD9DD65B6',1767225611000000,'key_released','canceled',0,'{"to":"01a2e76e-cb1b-7567-a51f-82c0570cbaa8"}');
INSERT INTO "actorjobs_events" VALUES(12,X'01A2E76ECB7A7BB3BD20237E74E37971',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(13,X'01A2E76ECBFC790AB46A825C643D630B',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(14,X'01A2E76ECBFF79A8897DDFAC5BB68071',1767225600000000,'canceled','canceled',0,'{"reason":"it waited for 01a2e76e-cbfc-790a-b46a-825c643d630b, which was canceled"}');
INSERT INTO "actorjobs_events" VALUES(15,X'01A2E76ECB677B54B5C7DF5232D6EE94',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('0f2dc23f-0759-4024-bfb0-ca6ce32e638d','20270102');
CREATE TABLE actorjobs_jobs (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	script TEXT NOT NULL, 
	history TEXT, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_jobs" VALUES('converted','render','tests.project.compatibility.releases.jobs:render','{"defaults":{"2:locale":"50eac10e7966a04e"}}');
INSERT INTO "actorjobs_jobs" VALUES('converted','append','tests.project.compatibility.releases.jobs:append',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','echo','tests.project.compatibility.releases.jobs:echo',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','flaky','tests.project.compatibility.releases.jobs:flaky',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','insert','tests.project.compatibility.releases.jobs:insert',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','invite','tests.project.compatibility.releases.jobs:invite',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','ledger','tests.project.compatibility.releases.jobs:ledger',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','order','tests.project.compatibility.releases.jobs:order',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','reindex','tests.project.compatibility.releases.jobs:reindex',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','rent','tests.project.compatibility.releases.jobs:rent',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','stream','tests.project.compatibility.releases.jobs:stream',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','summarize','tests.project.compatibility.releases.jobs:summarize',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','transfer','tests.project.compatibility.releases.jobs:transfer',NULL);
INSERT INTO "actorjobs_jobs" VALUES('converted','trip','tests.project.compatibility.releases.jobs:trip',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','render','tests.project.compatibility.releases.jobs:render','{"defaults":{"2:locale":"50eac10e7966a04e"}}');
INSERT INTO "actorjobs_jobs" VALUES('default','append','tests.project.compatibility.releases.jobs:append',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','echo','tests.project.compatibility.releases.jobs:echo',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','flaky','tests.project.compatibility.releases.jobs:flaky',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','insert','tests.project.compatibility.releases.jobs:insert',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','invite','tests.project.compatibility.releases.jobs:invite',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','ledger','tests.project.compatibility.releases.jobs:ledger',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','order','tests.project.compatibility.releases.jobs:order',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','reindex','tests.project.compatibility.releases.jobs:reindex',NULL);
INSERT INTO "actorjobs_jobs" VALUES('default','rent','tests.project.compatibility.releases.jobs:rent',NULL);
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
INSERT INTO "actorjobs_limit_keys" VALUES('car=van','converted',NULL,1767225600000000);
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
INSERT INTO "actorjobs_messages" VALUES(X'01A2E76ECB987D03B672FFEA20FB4426','default',X'01A2E76ECB9370B2B371890859BCFE55','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL);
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
INSERT INTO "actorjobs_queues" VALUES('converted','default',0,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_queues" VALUES('converted','paused',1,NULL,NULL,NULL,NULL);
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
	deduplication_key VARCHAR(255), 
	idempotency_key VARCHAR(255), 
	fingerprint VARCHAR(200), 
	key_expires_at BIGINT, 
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
	key_taken_by BLOB CHECK (key_taken_by IS NULL OR (typeof(key_taken_by) = 'blob' AND length(key_taken_by) = 16)), 
	is_overtaken BOOLEAN, 
	is_shared BOOLEAN, 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9347D96B3C34504ED003505','converted','','echo',1,'default',4,5,NULL,'{"text":"key expired"}',NULL,NULL,NULL,NULL,NULL,'{"case":"key expired"}',X'00396ADC81E08F64EDDD6C4E2AB98A3769FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'e99144a2-d309-551b-b324-630dd5d680e6','expired','ffa2bc1f564fbe15179f04afa2450913a6a3a79052455056dc73f38feccd2caa',1767225605000000,NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'vm-7525-70c1ec3e5354','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'"key expired"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9367BE6A160C806BBB63D7B','converted','','flaky',1,'default',4,1,NULL,'{"text":"key taken"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"key taken"}',X'00A610AEBBCC75A4B2A5C90A7F2EBD5641FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0ffa7797-f584-59d1-93e3-dcb54ab32f3c',NULL,'ef5196a791d5e3287a1f6b192e411d1838201553af2150e733efdfcfa705d844',NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'vm-7525-70c1ec3e5354','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','e6be9a70e2b69f61',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76ECADC71A48E3CAAF63AFE187F',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9377F39A1A440219FE17F99','converted','','flaky',1,'default',4,1,NULL,'{"text":"taker deleted"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"taker deleted"}',X'0008B5226A55A036C631DFA4153969CBE9FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'bb226695-564a-54aa-b82c-c93d0b8064f9',NULL,'b4a617d8544f20330b329fcc25c31fd3f4a98a44bd444943ed853c2a38caede9',NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'vm-7525-70c1ec3e5354','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','e6be9a70e2b69f61',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76ECAEF7E57862E161291FA4A93',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9AA7E6A9E4CBEA591E4FDED','converted','','flaky',1,'default',4,1,NULL,'{"text":"key not taken"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"key not taken"}',X'00E70B8B6EE551AD17043B579B60160E8FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'ddac1fd9-cfcc-5dfc-8c0a-3f611ef78e86','not taken','7ece8ef1919fc60d9d5e6e642de07960653deae52e81113a2853d705dd0a0169',1767225605000000,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'vm-7525-70c1ec3e5354','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','e6be9a70e2b69f61',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9AE7BD3BA71A7D0410ADDD9','converted','','rent',1,'default',4,5,NULL,'{"car":"van"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, key taken"}',X'006BE97AEEFA4CA82592DCA7F5FBC21C37FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'e8d68853-04c1-5494-af65-b9e3b422044e',NULL,'4521609ef4f43ebc533c4a92b0c36fa587e655e90cd11fc67694ba1fad7e5dc3',NULL,NULL,NULL,NULL,1767225600000000,4,'car=van',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,4,'',1,1767225600000000,'vm-7525-70c1ec3e5354','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','96dba6d62b6b6a6c',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76ECB1270F88EA159FB0DF07816',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9B17B32BD2FDB825B828F00','converted','','echo',1,'paused',4,5,NULL,'{"text":"dependency"}',NULL,NULL,NULL,NULL,NULL,'{"case":"dependency"}',X'009651624BE380BFE94AA0F3D32E3140EBFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225601000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9B478529E86902DD9DD65B6','converted','','echo',1,'default',4,5,NULL,'{"text":"dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"dependent, key taken"}',X'001F453444FAC9FA1050FEADCB0E2D3345FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'5eaa1ff8-4234-5c4f-8ec4-33d8ddcce208',NULL,'6e02a51043a00db0557a2fb27753d4aa1355f5b211a89f57fa39bc15f563a669',NULL,NULL,NULL,NULL,1767225600000000,6,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225601000000,NULL,NULL,NULL,NULL,1,NULL,'it waited for 01a2e76e-c9b1-7b32-bd2f-db825b828f00, which was canceled',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76EC9B17B32BD2FDB825B828F00',NULL,NULL,NULL,X'01A2E76ECB1B7567A51F82C0570CBAA8',NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9BB7E7788D72026DCA22299','converted','','invite',1,'default',4,2,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"parent"}',X'007BF99408849D77A1DC072BD1335A6D26FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'vm-7525-70c1ec3e5354','canceled',1767225600000000,1767225611000000,NULL,NULL,NULL,NULL,1,NULL,NULL,'1085054719ca6de1',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9D275C5B64167B698805913','converted','','echo',1,'paused',4,5,NULL,'{"text":"invited"}',NULL,NULL,NULL,NULL,NULL,'{"case":"child"}',X'007BF99408849D77A1DC072BD1335A6D26FFFFFFFFFFFFFFFF01',NULL,NULL,X'01A2E76EC9BB7E7788D72026DCA22299',NULL,NULL,NULL,NULL,'e443157b-3ff5-57cf-9cf8-2beb0a8e2ef1','invitation','8f5970bb780b46e600eeb8ff0f51b5f7e2d75bf1152fe49d14da589d5cd41f2f',NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225611000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9D57AF891CAEF7B2C63FD62','converted','','echo',1,'paused',4,5,NULL,'{"text":"member"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member"}',X'00CFE9B820C53BA144F3E4BF493255C684FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e76e-c9c4-75c1-b9e1-d7515548cc4a',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225611000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9DE7568AFDB79A5FC0FA011','converted','','echo',1,'paused',4,5,NULL,'{"text":"separately"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member, canceled separately"}',X'00A33FD49562FACAE347ABF93948286E16FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e76e-c9c4-75c1-b9e1-d7515548cc4a',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225601000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76EC9EA7967A85172AC5D103BC6','converted','','echo',1,'paused',4,5,NULL,'{"text":"nested member"}',NULL,NULL,NULL,NULL,NULL,'{"case":"nested member"}',X'002BBC14E7135C7A993213A6957DDD23B6FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e76e-c9e3-72aa-bd6c-76295d96e689',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225611000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECADC71A48E3CAAF63AFE187F','converted','','flaky',1,'paused',4,2,NULL,'{"text":"key taken"}',NULL,NULL,NULL,NULL,NULL,'{"case":"taker"}',X'009CE907F328AD164D55595F3A7F77FDCBFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0ffa7797-f584-59d1-93e3-dcb54ab32f3c','taken','ef5196a791d5e3287a1f6b192e411d1838201553af2150e733efdfcfa705d844',1767225616000000,NULL,NULL,NULL,1767225611000000,13,NULL,NULL,NULL,1,0,0,1767225611000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB1270F88EA159FB0DF07816','converted','','rent',1,'default',4,5,NULL,'{"car":"van"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable taker"}',X'003572D2E13D976FE34B392814DC733474FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'e8d68853-04c1-5494-af65-b9e3b422044e','car','4521609ef4f43ebc533c4a92b0c36fa587e655e90cd11fc67694ba1fad7e5dc3',1767225616000000,NULL,NULL,NULL,1767225611000000,15,'car=van',NULL,NULL,1,0,0,1767225611000000,NULL,NULL,2,'~5car=van!',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB1B7567A51F82C0570CBAA8','converted','','echo',1,'default',4,5,NULL,'{"text":"dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"taker of the dependent"}',X'00F3713F6AA5D6CC6BB52D272849DF209DFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'5eaa1ff8-4234-5c4f-8ec4-33d8ddcce208','dependent','6e02a51043a00db0557a2fb27753d4aa1355f5b211a89f57fa39bc15f563a669',1767225616000000,NULL,NULL,NULL,1767225611000000,16,NULL,NULL,NULL,1,0,0,1767225611000000,NULL,NULL,NULL,'',1,1767225611000000,'vm-7525-70c1ec3e5354','succeeded',1767225611000000,1767225611000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',NULL,NULL,'"dependent"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB5F7C24A212FF85E64FC521','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'006EA277B487D2D46891BB095ACB5E5A2FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'0e404283-939e-517b-8244-75ac8e75c55a','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,NULL,1767225600000000,17,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',NULL,NULL,'"succeeded"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB607E13B7CB7503A5A027F4','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'00D21B698771C2FB09219327D28BFF042EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB61794D80F06C370B8EC509','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,NULL,'{"case":"queued"}',X'00B76297643A513F20B6C21C0BA260ED94FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB677B54B5C7DF5232D6EE94','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,NULL,'{"case":"expired"}',X'0077ABE8AAC6860D47E35ED0F283BB1F9EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1.0,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB69783D83FB59FEF54E2E98','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'0045638D8132681D96B0656A6871805DC2FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'e6be9a70e2b69f61',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB6B7921AC4CCA9B9372E180','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'0094DE294540C1863FE03B1B401BDF9CFCFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,22,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','e6be9a70e2b69f61',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB777E5E9B9531AE93FB5A05','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"running"}',X'00E6884B1CBFB47F6F9BCD0E7923C3E7E3FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,23,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB7A7BB3BD20237E74E37971','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'00FF0F99230138C559EB8F11E8F226EC58FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,24,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB8F7726A1C8849CDC19C113','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'00B2212D2340BC4FA8E7AD23E234964F98FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,25,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB9370B2B371890859BCFE55','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'00ABB0151C79DB69A14598BFEF827DC48FFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,26,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBA07D5AACC675F3D14D1BAD','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link a"}',X'00E98E25FBB6C7FF535570073A78AFA9B8FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,27,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',NULL,NULL,'"a"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB9F7BF8B6D0A695D5958CD3','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link b"}',X'00A747B69B31C2AA43BAD8B1FA6462FE03FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76ECBA07D5AACC675F3D14D1BAD',NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,28,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECB9F7FEEA742222646C7EA2F','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,NULL,'{"case":"link c"}',X'003A38E1D42B1DBC9D135DF8B801144719FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,29,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBB57B2FBB4BF4FB0EFA4D7B','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'00D218CE69EFA019E1F5A2F2FDE32D29DBFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e76e-cba6-7d88-9519-0c799c750e09',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,31,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',NULL,NULL,'"member 1"',0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBB9782A916CCF26E0B1039D','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'00AE8749FE0296B9A55C42F7D5881E9646FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,'01a2e76e-cba6-7d88-9519-0c799c750e09',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,32,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBCA7E96AD4C3AD41DA2087F','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'00D8EBBF4A52E0FEB381CCE749127A409DFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,33,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'5a4a41156e304c1e',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBD6780EAC863DBC1408FB58','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00E047EBFCC48B912713FB48517F481C41FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,34,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBD970D5A15097B302B3886A','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'0047903B26285F48C170A06B2D5315EA8EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,35,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBDD72268A1219DD3269278E','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'0060410A2E0A1B6D756A6B3B74FED7D76BFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,36,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBE07FB7A08362E7B35D1767','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'00FBE2A00DC4269487090B7C6A49D84385FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,37,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBE47A92A5A89D104BB48B1E','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'0014F7AACFFF533466A52A2AF6A4E820EDFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,38,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBE6773782F9DECAD0B7F55D','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while active"}',X'0033CABCDCDA33A0DE1939BA0FFD88A819FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,39,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBE9740E8EFF12B4A31059D5','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique while queued"}',X'000E573D50F134DA05FED221F4C500973CFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["document"],"while_":"queued","period":null,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,40,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ac4da19e72528a9e9dd36477aa5f2603f226a2eeq',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBEB70698DC1EA1264E9D955','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique per period"}',X'003EF4ADA74F3DBA2D678CB48B6FA456E6FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":3600.0,"on_conflict":"return","max_wait":null}',NULL,NULL,1767225600000000,41,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369p.490896',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBF572898C7C7FAE8671444D','default','','trip',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,NULL,'{"case":"compensated"}',X'00487826954C88C259748BE10C34E93EFBFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,42,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','8ae7f3a32c24f517',NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBF67C5791A5B38208D2CA41','default','','render',2,'default',4,5,NULL,'{"document":7,"locale":"en"}',NULL,NULL,NULL,NULL,NULL,'{"case":"unique with a default"}',X'000A3E7BF40BD217CDF592B53BB4E0D0EBFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null,"optional":{"locale":"50eac10e7966a04e"}}',NULL,NULL,1767225600000000,43,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,'v00000002b75f0e6bc11937cde48a347e523c369w',NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBF87F538734A3C0B4234D60','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":1}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 1"}',X'00EE7874B93AD8A8FEA07AA3B603F0C697FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,44,'account=savings',NULL,NULL,1,1,0,1767225600000000,NULL,NULL,4,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'permanent','b65bcd58c819039e',NULL,NULL,NULL,NULL,0,0,1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBFA780981B862F7C8B60EF5','default','','transfer',1,'default',4,5,NULL,'{"account":"savings","entry":2}',NULL,NULL,NULL,NULL,NULL,'{"case":"held 2"}',X'007F2F4858D354D6FD3C7127731ACDEE3EFFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,45,'account=savings',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=savings!',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBFC790AB46A825C643D630B','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled dependency"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependency"}',X'00D4A029BB91F2038241460F5392DA50D0FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,46,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2E76ECBFF79A8897DDFAC5BB68071','default','','echo',1,'default',4,5,NULL,'{"text":"canceled dependent"}',NULL,NULL,NULL,NULL,NULL,'{"case":"canceled dependent"}',X'005F7D1A97283486A5BCE88B8A21BCFF29FFFFFFFFFFFFFFFF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,47,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'it waited for 01a2e76e-cbfc-790a-b46a-825c643d630b, which was canceled',NULL,NULL,NULL,NULL,NULL,0,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,X'01A2E76ECBFC790AB46A825C643D630B',NULL,NULL,NULL,NULL,NULL,NULL);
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
INSERT INTO "actorjobs_schedules" VALUES('default','report','{"cron":"15 0 * * *","tz":"UTC","every":null,"misfire":"one","overlap":"allow","jitter":0.0}','{"v":1,"job":"echo","version":1,"queue":"default","payload":{"text":"tick"},"unset_fields":null,"constructor_args":{},"tenant":null,"tracestate":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"batch":null,"is_intermediate":null,"after":[],"replay_of":null,"replay_if":null,"is_bulk_replay":null,"replay_again":null,"replay_force":null,"deduplication_key":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"tick"},"script":"tests.project.compatibility.releases.jobs:echo","partition_key":"5","costs":null}',0,NULL,NULL,1767226500000000,1767226500000000,NULL,NULL,NULL,0,NULL,'active');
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
INSERT INTO "actorjobs_statistics" VALUES('converted',60,1767225600000000,'default','echo',2,0,0,2,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',60,1767225600000000,'default','flaky',0,3,3,3,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',60,1767225600000000,'default','invite',0,1,0,1,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',60,1767225600000000,'default','rent',0,1,1,1,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',3600,1767225600000000,'default','echo',2,0,0,2,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',3600,1767225600000000,'default','flaky',0,3,3,3,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',3600,1767225600000000,'default','invite',0,1,0,1,0,0,0,0,0,0,0,0,0,0,0);
INSERT INTO "actorjobs_statistics" VALUES('converted',3600,1767225600000000,'default','rent',0,1,1,1,0,0,0,0,0,0,0,0,0,0,0);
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
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76EC9AE7BD3BA71A7D0410ADDD9','reserve','step','done',2,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76EC9AE7BD3BA71A7D0410ADDD9','pay','step','failed',3,'',1,1,NULL,'{"name":"Fail","message":"The reservation stands.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 121, in record\n    raise aj.Fail(\"The reservation stands.\")\nactorjobs.errors.Fail: The reservation stands.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":121,"function":"record","first_line":119,"code":["    async def record(step: str) -> None:","        if step == \"pay\" and ctx.meta[\"case\"] == \"durable, key taken\":","            raise aj.Fail(\"The reservation stands.\")","        calls.append(f\"{step} {car}\")"]}],"types":["actorjobs.errors.Fail","actorjobs.errors.FlowControl","actorjobs.errors._Picklable","builtins.Exception","builtins.BaseException"],"is_exhausted":false}',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,'raised',NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECB8F7726A1C8849CDC19C113','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECB9370B2B371890859BCFE55','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECB8F7726A1C8849CDC19C113','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECB9370B2B371890859BCFE55','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECBF572898C7C7FAE8671444D','book','step','done',2,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECBF572898C7C7FAE8671444D','pay','step','failed',3,'',1,1,NULL,'{"name":"Fail","message":"The card was declined.","stack":"Traceback (most recent call last):\n  File \"/app/tests/project/compatibility/releases/jobs.py\", line 107, in record\n    raise aj.Fail(\"The card was declined.\")\nactorjobs.errors.Fail: The card was declined.\n","frames":[{"file":"tests/project/compatibility/releases/jobs.py","line":107,"function":"record","first_line":105,"code":["    async def record(step: str) -> None:","        if step == \"pay\":","            raise aj.Fail(\"The card was declined.\")",""]}],"types":["actorjobs.errors.Fail","actorjobs.errors.FlowControl","actorjobs.errors._Picklable","builtins.Exception","builtins.BaseException"],"is_exhausted":false}',NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,'raised',NULL);
INSERT INTO "actorjobs_steps" VALUES(X'01A2E76ECBF572898C7C7FAE8671444D','unbook','compensation','done',5,'',1,0,'null',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2E76ECB777E5E9B9531AE93FB5A05',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
CREATE TABLE actorjobs_waits (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	source VARCHAR(100) NOT NULL, 
	awaited_id BLOB CHECK (awaited_id IS NULL OR (typeof(awaited_id) = 'blob' AND length(awaited_id) = 16)), 
	state VARCHAR(16) NOT NULL, 
	PRIMARY KEY (run_id, name, source)
);
INSERT INTO "actorjobs_waits" VALUES(X'01A2E76ECB8F7726A1C8849CDC19C113','wait_for(approval)','approval',NULL,'message');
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
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',7525,NULL,1767225600000000,1767225720000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1,"transfer":1,"trip":1,"render":2,"rent":1,"invite":1},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.2.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1},"car":{"concurrency":1}},"limit_names":{"job=ledger":["account"],"job=insert":[],"job=transfer":["account"],"job=rent":["car"]},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886","job transfer":"#c1ecdac6a032bdc8","job rent":"#62bcb618236f91b7"},"held_runs":{},"retention":{"succeeded":604800.0,"dead_lettered":2592000.0,"canceled":604800.0,"expired":604800.0}}');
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

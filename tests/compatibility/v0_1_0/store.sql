BEGIN TRANSACTION;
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
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BA6525B078E18AFA368996A4EB8F',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/v0_1_0/jobs.py\", line 36, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":36,"function":"flaky","first_line":34,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',X'D8CB7E49FB9A73E7',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BA6525CA7401A08AC431368F82C9',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/v0_1_0/jobs.py\", line 36, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":36,"function":"flaky","first_line":34,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',X'9C61F9DAF16D18B3',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BA65270A7DABBAB85EDA4C95A6C1',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,X'AD4F98DBD2EF0CBE',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BA652717791FB5B18387AA6392E8',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,X'9239E023C19CC3A4',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BA6527FF738785870BBDB08DF60F',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/v0_1_0/jobs.py\", line 67, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":67,"function":"ledger","first_line":65,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',X'0DB5245402AE10EC',NULL,NULL);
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
INSERT INTO "actorjobs_audit_log" VALUES(2,'default',1767225600000000,'code','code','cancel','run 01a2ba65-2601-7353-9482-839880ec00dd of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
CREATE TABLE actorjobs_backlog (
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	waiting BIGINT NOT NULL, 
	PRIMARY KEY (namespace, at, queue)
);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'',10);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'default',2);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'paused',8);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'',9);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'default',2);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'paused',7);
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
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_batches" VALUES(X'01A2BA6527667CD7BE9BB479529029BE','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2ba65-2795-7843-9a19-3205a5d4a942","job":"summarize","version":1,"queue":"default","payload":{},"constructor_args":{},"tenant":null,"traceparent":"00-4880f14d2e118591e3adfa961f1c4f3f-1fe3e8da1658894b-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2ba65-2766-7cd7-be9b-b479529029be","after":[],"replay_of":null,"replay_if":null,"deduplication_key":null,"replay_from":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.compatibility.v0_1_0.jobs:summarize","partition_key":"5"}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2BA652750731497DF2DC1A835198D',X'01A2BA65275075ED8FF9B2CD00109920','["text"]');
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
INSERT INTO "actorjobs_events" VALUES(1,X'01A2BA65260173539482839880EC00DD',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2BA6525A671839CA1AFA7CA5E99AF',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('05eedeea-c5fe-4872-8828-d5225778d9f4','0001');
CREATE TABLE actorjobs_jobs (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	script TEXT NOT NULL, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_jobs" VALUES('default','append','tests.compatibility.v0_1_0.jobs:append');
INSERT INTO "actorjobs_jobs" VALUES('default','echo','tests.compatibility.v0_1_0.jobs:echo');
INSERT INTO "actorjobs_jobs" VALUES('default','flaky','tests.compatibility.v0_1_0.jobs:flaky');
INSERT INTO "actorjobs_jobs" VALUES('default','insert','tests.compatibility.v0_1_0.jobs:insert');
INSERT INTO "actorjobs_jobs" VALUES('default','ledger','tests.compatibility.v0_1_0.jobs:ledger');
INSERT INTO "actorjobs_jobs" VALUES('default','order','tests.compatibility.v0_1_0.jobs:order');
INSERT INTO "actorjobs_jobs" VALUES('default','reindex','tests.compatibility.v0_1_0.jobs:reindex');
INSERT INTO "actorjobs_jobs" VALUES('default','stream','tests.compatibility.v0_1_0.jobs:stream');
INSERT INTO "actorjobs_jobs" VALUES('default','summarize','tests.compatibility.v0_1_0.jobs:summarize');
CREATE TABLE actorjobs_limit_keys (
	name VARCHAR(128) NOT NULL, 
	namespace VARCHAR(64) NOT NULL, 
	state TEXT, 
	used_at BIGINT NOT NULL, 
	PRIMARY KEY (name, namespace)
);
INSERT INTO "actorjobs_limit_keys" VALUES('account=cash','default',NULL,1767225600000000);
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
INSERT INTO "actorjobs_messages" VALUES(X'01A2BA6527387A128357F9BE5FB9C5E8','default',X'01A2BA652717791FB5B18387AA6392E8','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL);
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
	first_inserted_at BIGINT, 
	inserted_at BIGINT NOT NULL, 
	insert_seq BIGINT, 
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
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6525917C209E5907AEED580D78','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'0098D32DA6C9BF919D4B07E244E8D46A8553E52AA02C929D2F01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'once','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',X'FCC8DB5DAA8CF7E7',NULL,'"succeeded"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65259478C5BE999B4003E8E1EE','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'004206B9940DE6791620C34D8C506382A6649B3B8EA8D5871E01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA652599700E8E357E1280E22725','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,'{"case":"queued"}',X'00BF696F98FFCE886F1158E54E403D7B980CA1B393B2CC35BE01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6525A671839CA1AFA7CA5E99AF','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,'{"case":"expired"}',X'0072E7DEBD93597806B1809CFAE54320534906FC99BB86432F01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6525B078E18AFA368996A4EB8F','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'0043524F1C13DCA235DEB14B69AF196DF526D4DE4E5DCF87C501',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,4,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'506f544ef2392fc6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6525CA7401A08AC431368F82C9','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'008E14644482AF2C291ADCACB05547625F33C988DC871EDD0601',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','506f544ef2392fc6',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6525E077FC81F973804548E4DD','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,'{"case":"running"}',X'00F75E69F10C4CB469806083FB500583311B66EBD7105BB57001',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,6,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65260173539482839880EC00DD','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'00A0748556C59DCE9258F5B1ABDB42A747BDE4E10E88F3B9D401',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65270A7DABBAB85EDA4C95A6C1','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'00EC53D7FDDA9F9626C77ACA1279B90DB1B38DF95D0A2CEA9F01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,8,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA652717791FB5B18387AA6392E8','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'003BF2BDFAE7FEAFF0E6DFD6BB6B2B5A324AC817F1FC572E6101',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65275172E292C2F11D32143BA4','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,'{"case":"link a"}',X'0022ED9450087AF51919CA4195EF2EAFE5A91F69D0A49A6CF901',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',X'D208D6D79C7A1C84',NULL,'"a"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA652750731497DF2DC1A835198D','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,'{"case":"link b"}',X'0044DAF5F24D2B41C2B764E911399746067193B691E2B2FAC501',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2BA65275172E292C2F11D32143BA4',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65275075ED8FF9B2CD00109920','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,'{"case":"link c"}',X'00B1EBBC424181C0C9A4B0A87D6018A989B4FB452AC1E5D02E01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6527BA7437A658AB3572DED914','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'00715D9BF0AA26D5DC97EF1C134634BA777365D65A5D401F7401',NULL,NULL,NULL,'01a2ba65-2766-7cd7-be9b-b479529029be',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,14,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',X'C9B475BEB7ED5180',NULL,'"member 1"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6527E371B194C0751CB8984BE9','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'00D51DBB2620DF00CABCE06670D86955235EA88624FA0E178501',NULL,NULL,NULL,'01a2ba65-2766-7cd7-be9b-b479529029be',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,15,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6527FF738785870BBDB08DF60F','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'0053E6B95AE5BF1F43EF688B009DA0E9AAF7FFF7828281B21601',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,16,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'ea8c743e7185e225',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65280B7F6D879CBFDA234B889B','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00BDE3BA57C70FD9E5A2E16C85F92E3D2BB7D136756ABC8CA701',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,17,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA65283973898F4C217D635F8DA3','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'00688AC815A241B544C87A87C90DEFC08F5F34E5B5F208FFBD01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6528B27CEAB2B1BBF116C1016E','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'0046EBB6B6B3E6D7F3C9C40F213CABB2F28677EE25272D6A6201',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6528CA7E00A1F5B7296C51FF7D','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'008EDA5C91BAA03E67FE09B765371209C33D34B10B23FECB6901',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6528E570F6A04D492E734E3FC6','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'0040A31853AFE427E41625D48EE6325AE944893AAE5869357501',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BA6528F97F27B8AFC43AABCD2F03','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,'{"case":"unique"}',X'00F4F7BE4D1CF52FE76B6386B0007E5BE4C40643E8AF9DE78601',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,1767225600000000,22,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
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
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_schedules" VALUES('default','report','{"cron":"15 0 * * *","tz":"UTC","every":null,"misfire":"one","overlap":"allow","jitter":0.0}','{"v":1,"job":"echo","version":1,"queue":"default","payload":{"text":"tick"},"constructor_args":{},"tenant":null,"tracestate":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"batch":null,"after":[],"replay_of":null,"replay_if":null,"deduplication_key":null,"replay_from":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"tick"},"script":"tests.compatibility.v0_1_0.jobs:echo","partition_key":"5"}',0,NULL,NULL,1767226500000000,1767226500000000,NULL,NULL,NULL,0,NULL);
CREATE TABLE actorjobs_schema (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT actorjobs_schema_pkc PRIMARY KEY (version_num)
);
INSERT INTO "actorjobs_schema" VALUES('0001');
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
	PRIMARY KEY (run_id, name)
);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BA65270A7DABBAB85EDA4C95A6C1','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BA652717791FB5B18387AA6392E8','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BA65270A7DABBAB85EDA4C95A6C1','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BA652717791FB5B18387AA6392E8','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2BA6525E077FC81F973804548E4DD',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
CREATE TABLE actorjobs_waits (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	source VARCHAR(100) NOT NULL, 
	awaited_id BLOB CHECK (awaited_id IS NULL OR (typeof(awaited_id) = 'blob' AND length(awaited_id) = 16)), 
	state VARCHAR(16) NOT NULL, 
	PRIMARY KEY (run_id, name, source)
);
INSERT INTO "actorjobs_waits" VALUES(X'01A2BA65270A7DABBAB85EDA4C95A6C1','wait_for(approval)','approval',NULL,'message');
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
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',24339,NULL,1767225600000000,1767225600000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.1.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1}},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886"}}');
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
CREATE INDEX actorjobs_runs_due ON actorjobs_runs (namespace, queue, partition_key, priority, available_at) WHERE state IN ('scheduled', 'queued', 'retrying');
CREATE INDEX actorjobs_runs_ended ON actorjobs_runs (namespace, retention, state, finished_at) WHERE finished_at IS NOT NULL AND batch IS NULL;
CREATE INDEX actorjobs_runs_expiring ON actorjobs_runs (namespace, expires_at) WHERE expires_at IS NOT NULL AND state IN ('scheduled', 'queued', 'retrying');
CREATE UNIQUE INDEX actorjobs_runs_key ON actorjobs_runs (namespace, idempotency_key, tenant, job) WHERE idempotency_key IS NOT NULL;
CREATE INDEX actorjobs_runs_listed ON actorjobs_runs (namespace, state, id, error_group) WHERE state NOT IN ('queued', 'running', 'succeeded');
CREATE INDEX actorjobs_runs_order ON actorjobs_runs (namespace, order_key, order_rank, available_at, inserted_at, insert_seq, id) WHERE order_key IS NOT NULL AND finished_at IS NULL;
CREATE INDEX actorjobs_runs_owned ON actorjobs_runs (claimed_by) WHERE state = 'running';
CREATE INDEX actorjobs_runs_parent ON actorjobs_runs (parent, id) WHERE parent IS NOT NULL;
CREATE INDEX actorjobs_runs_poison ON actorjobs_runs (namespace, queue) WHERE lost_attempts >= 2 AND state IN ('scheduled', 'queued', 'retrying');
CREATE UNIQUE INDEX actorjobs_runs_unique ON actorjobs_runs (namespace, tenant, job, unique_digest) WHERE unique_digest IS NOT NULL;
CREATE INDEX actorjobs_schedules_due ON actorjobs_schedules (namespace, due_at);
CREATE INDEX actorjobs_waits_awaited ON actorjobs_waits (awaited_id) WHERE awaited_id IS NOT NULL;
CREATE INDEX actorjobs_waits_state ON actorjobs_waits (state);
CREATE INDEX actorjobs_workers_namespace ON actorjobs_workers (namespace, started_at);
COMMIT;

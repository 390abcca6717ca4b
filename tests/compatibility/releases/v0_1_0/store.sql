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
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BB01165D7501A9350DF6C82BFEBB',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/2','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',X'25BF3AEB224B6E64',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BB01166170D28471C1EB099E83F8',1,'failed','dead_lettered',1767225600000000,1767225600000000,'old-worker','default/3','{"name":"ConnectionError","message":"The first attempt fails.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/releases/jobs.py\", line 42, in flaky\n    raise ConnectionError(\"The first attempt fails.\")\nConnectionError: The first attempt fails.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":42,"function":"flaky","first_line":40,"code":["async def flaky(ctx: aj.JobContext, text: str) -> str:","    if ctx.attempt == 1:","        raise ConnectionError(\"The first attempt fails.\")","    calls.append(text)"]}]}',X'5445BD18584F6692',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BB01169D72FFB514259432A68A3A',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/5',NULL,X'DBAC7A5001FD4A5E',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BB0116A07ECD84BB32FDD7CE5E8A',1,'suspended','scheduled',1767225600000000,1767225600000000,'old-worker','default/6',NULL,X'44056F8A08D9966D',NULL,NULL);
INSERT INTO "actorjobs_attempts" VALUES(X'01A2BB0117117CAA94F69CA7189FAE8A',1,'failed','retrying',1767225600000000,1767225600000000,'old-worker','default/9','{"name":"ConnectionError","message":"The later entries wait for this one.","stack":"Traceback (most recent call last):\n  File \"/app/tests/compatibility/releases/jobs.py\", line 73, in ledger\n    raise ConnectionError(\"The later entries wait for this one.\")\nConnectionError: The later entries wait for this one.\n","frames":[{"file":"tests/compatibility/v0_1_0/jobs.py","line":73,"function":"ledger","first_line":71,"code":["async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:","    if entry == 1 and ctx.attempt == 1:","        raise ConnectionError(\"The later entries wait for this one.\")","    calls.append(f\"entry {entry}\")"]}]}',X'0BF6FE691DF96AF9',NULL,NULL);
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
INSERT INTO "actorjobs_audit_log" VALUES(2,'default',1767225600000000,'code','code','cancel','run 01a2bb01-166c-7b47-8c3a-30de39c9a1ee of echo',1,NULL,NULL);
INSERT INTO "actorjobs_audit_log" VALUES(3,'default',1767225600000000,'code','code','put','schedule report',NULL,NULL,NULL);
CREATE TABLE actorjobs_backlog (
	namespace VARCHAR(64) NOT NULL, 
	at BIGINT NOT NULL, 
	queue VARCHAR(100) NOT NULL, 
	waiting BIGINT NOT NULL, 
	PRIMARY KEY (namespace, at, queue)
);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'',12);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'default',2);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225600000000,'paused',10);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'',11);
INSERT INTO "actorjobs_backlog" VALUES('default',1767225720000000,'default',2);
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
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_batches" VALUES(X'01A2BB0116BC7B5584120BF7284D97CE','default','','import',NULL,NULL,NULL,'running','[{"v":1,"id":"01a2bb01-16ca-73f7-9a1e-03f2e985ba81","job":"summarize","version":1,"queue":"default","payload":{},"constructor_args":{},"tenant":null,"traceparent":"00-613a2f09d84904d36b8358cc8e8fc90f-be5e5569a26f74f9-01","tracestate":null,"baggage":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"parent":null,"batch":"then:01a2bb01-16bc-7b55-8412-0bf7284d97ce","after":[],"replay_of":null,"replay_if":null,"deduplication_key":null,"replay_from":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"callback"},"script":"tests.compatibility.releases.jobs:summarize","partition_key":"5"}]',NULL,NULL,NULL,NULL,1767225600000000,1767225600000000,NULL,NULL,0,0);
CREATE TABLE actorjobs_dependencies (
	depends_on_id BLOB CHECK (depends_on_id IS NULL OR (typeof(depends_on_id) = 'blob' AND length(depends_on_id) = 16)) NOT NULL, 
	dependent_id BLOB CHECK (dependent_id IS NULL OR (typeof(dependent_id) = 'blob' AND length(dependent_id) = 16)) NOT NULL, 
	input_fields TEXT, 
	PRIMARY KEY (depends_on_id, dependent_id)
);
INSERT INTO "actorjobs_dependencies" VALUES(X'01A2BB0116B07FC5BF9F975BC8493AC5',X'01A2BB0116B172AE9F9562F0F5B390D0','["text"]');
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
INSERT INTO "actorjobs_events" VALUES(1,X'01A2BB01166C7B478C3A30DE39C9A1EE',1767225600000000,'canceled','canceled',0,NULL);
INSERT INTO "actorjobs_events" VALUES(2,X'01A2BB0116587C94BBA31F12CE4B4BBD',1767225601002000,'expired','expired',0,NULL);
CREATE TABLE actorjobs_identity (
	id VARCHAR(36) NOT NULL, 
	oldest_compatible VARCHAR(16), 
	PRIMARY KEY (id)
);
INSERT INTO "actorjobs_identity" VALUES('401b0d63-5e1d-42c7-a722-57680e161daf','0001');
CREATE TABLE actorjobs_jobs (
	namespace VARCHAR(64) NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	script TEXT NOT NULL, 
	PRIMARY KEY (namespace, name)
);
INSERT INTO "actorjobs_jobs" VALUES('default','append','tests.compatibility.releases.jobs:append');
INSERT INTO "actorjobs_jobs" VALUES('default','echo','tests.compatibility.releases.jobs:echo');
INSERT INTO "actorjobs_jobs" VALUES('default','flaky','tests.compatibility.releases.jobs:flaky');
INSERT INTO "actorjobs_jobs" VALUES('default','insert','tests.compatibility.releases.jobs:insert');
INSERT INTO "actorjobs_jobs" VALUES('default','ledger','tests.compatibility.releases.jobs:ledger');
INSERT INTO "actorjobs_jobs" VALUES('default','order','tests.compatibility.releases.jobs:order');
INSERT INTO "actorjobs_jobs" VALUES('default','reindex','tests.compatibility.releases.jobs:reindex');
INSERT INTO "actorjobs_jobs" VALUES('default','stream','tests.compatibility.releases.jobs:stream');
INSERT INTO "actorjobs_jobs" VALUES('default','summarize','tests.compatibility.releases.jobs:summarize');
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
INSERT INTO "actorjobs_messages" VALUES(X'01A2BB0116AA7F5894D165BA8C514C43','default',X'01A2BB0116A07ECD84BB32FDD7CE5E8A','','order',NULL,'approval','pending','"ada"',NULL,NULL,NULL,1767225600000000,NULL,NULL,NULL);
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
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01164E7B2BB560B44CD62978D3','default','acme','echo',1,'default',4,5,NULL,'{"text":"succeeded"}',NULL,NULL,NULL,NULL,'{"case":"succeeded"}',X'00CB20223AE7591FAC228FCD549499ED19D3CED85A754B8B2F01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,'once','once','18044299bd805aadf0c821de28de52c94fd1bc26be11d9430406b6e3e6e28dac',NULL,NULL,NULL,1767225600000000,0,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/1',X'7F57E1EE7F66EED2',NULL,'"succeeded"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB011651735E9097057D4F66EA13','default','','echo',1,'default',4,5,NULL,'{"text":"scheduled"}',NULL,NULL,NULL,NULL,'{"case":"scheduled"}',X'00F1F409A18219E7884064F1F77666D176242D980AB280222E01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1,NULL,NULL,NULL,1,0,0,1767226200000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116527F5D82A85918B1ECE016','default','','echo',1,'paused',4,5,NULL,'{"text":"queued"}',NULL,NULL,NULL,NULL,'{"case":"queued"}',X'00B939A9B919555A3D97D814CD952C73061E24B290AFAF253701',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,2,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116587C94BBA31F12CE4B4BBD','default','','echo',1,'paused',4,5,NULL,'{"text":"expired"}',NULL,NULL,NULL,NULL,'{"case":"expired"}',X'0014615602F76C7E1F4A5B7F7A8333F6034FF56C2EA1967DFA01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,3,NULL,NULL,NULL,1,0,0,1767225600000000,1767225601000000,NULL,NULL,'5',0,NULL,NULL,'expired',NULL,1767225601002000,NULL,NULL,NULL,NULL,1,NULL,'expired before it could start',NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01165D7501A9350DF6C82BFEBB','default','','flaky',1,'default',4,2,NULL,'{"text":"retrying"}',NULL,NULL,NULL,NULL,'{"case":"retrying"}',X'0021491917A1D2F6A58ACA526ADCF32F8C8E9314A5B9715F4801',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,4,NULL,NULL,NULL,2,1,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'3a9047cd06e07721',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01166170D28471C1EB099E83F8','default','','flaky',1,'default',4,1,NULL,'{"text":"dead_lettered"}',NULL,'{"attempts":1,"backoff":{"kind":"exponential","base":15.0,"factor":2.0,"cap":3600.0,"jitter":0.1},"max_elapsed":null}',NULL,NULL,'{"case":"dead_lettered"}',X'00BCA01850EDC083DCECEFA285D996FDEA07CD4057778D40CF01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,5,NULL,NULL,NULL,1,1,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','dead_lettered',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,'exhausted','3a9047cd06e07721',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116677FDA886ABAF3F564BFD2','default','','stream',1,'default',4,5,NULL,'{}',NULL,NULL,NULL,NULL,'{"case":"running"}',X'0076422CCB2F02A10636C5AF7B34E97A60C2F2A52283F81E3801',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,6,NULL,1,'{"page":7}',1,0,0,1767225600000000,NULL,NULL,NULL,'5',1,1767225600000000,'old-worker','running',NULL,NULL,NULL,1767225600000000,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01166C7B478C3A30DE39C9A1EE','default','','echo',1,'paused',4,5,NULL,'{"text":"canceled"}',NULL,NULL,NULL,NULL,'{"case":"canceled"}',X'002467BB2ABC014CC9F82EA579105A0EB61257F8992ED5E24D01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,7,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'canceled',NULL,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01169D72FFB514259432A68A3A','default','','order',1,'default',4,5,NULL,'{"name":"waiting"}',NULL,NULL,NULL,NULL,'{"case":"durable, waiting"}',X'003D7741D7D9E670690767EFF7B384AB13BA3177885EC004FC01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,8,NULL,NULL,NULL,2,0,0,1798761600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116A07ECD84BB32FDD7CE5E8A','default','','order',1,'default',4,5,NULL,'{"name":"sleeping"}',NULL,NULL,NULL,NULL,'{"case":"durable, sleeping"}',X'000E8519E5E86D12FDE51B9607E3CF79D119CE025391E1FFF501',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,9,NULL,NULL,NULL,2,0,0,1767226200000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','scheduled',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116B17DD396DD0CA45A0A34B7','default','','echo',1,'default',4,5,NULL,'{"text":"a"}',NULL,NULL,NULL,NULL,'{"case":"link a"}',X'00BC227D9D58AC63B6E6370BEE49C4844450AD74A0D64949BD01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,10,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/7',X'41E4DF7FE664FE0D',NULL,'"a"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116B07FC5BF9F975BC8493AC5','default','','append',1,'paused',4,5,NULL,'{"text":"a","suffix":"b"}',NULL,NULL,NULL,NULL,'{"case":"link b"}',X'005639ECD334E830D98EFF311D5895D40452296C75E9EF4D6C01',NULL,NULL,NULL,NULL,NULL,NULL,X'01A2BB0116B17DD396DD0CA45A0A34B7',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,11,NULL,NULL,NULL,2,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116B172AE9F9562F0F5B390D0','default','','append',1,'paused',4,5,NULL,'{"suffix":"c"}',NULL,NULL,NULL,NULL,'{"case":"link c"}',X'00BB75E66767FACD1B7C31BFADF728E8CF961113F2C118E5D801',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,12,NULL,NULL,NULL,1,0,0,253370764800000000,NULL,NULL,NULL,'',0,NULL,NULL,'scheduled',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116D27FB8812AD86A4162C603','default','','echo',1,'default',4,5,NULL,'{"text":"member 1"}',NULL,NULL,NULL,NULL,'{"case":"member 1"}',X'00B5A104A9D95E063B6D870512DB4F9DB61BBCCBB3740B608601',NULL,NULL,NULL,'01a2bb01-16bc-7b55-8412-0bf7284d97ce',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,14,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'',1,1767225600000000,'old-worker','succeeded',1767225600000000,1767225600000000,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,'default/8',X'5573030015073C77',NULL,'"member 1"');
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0116ED74C88B12E306595E97A9','default','','echo',1,'paused',4,5,NULL,'{"text":"member 2"}',NULL,NULL,NULL,NULL,'{"case":"member 2"}',X'004B2284FD73BECB8D279AC92444C2861D099F7A48978937B001',NULL,NULL,NULL,'01a2bb01-16bc-7b55-8412-0bf7284d97ce',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,15,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0117117CAA94F69CA7189FAE8A','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":1}',NULL,NULL,NULL,NULL,'{"case":"ordered 1"}',X'000ED8515DE672124B2D01EB7122AF10B0E9BC1C2B7A0C059101',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,16,'account=cash',NULL,NULL,2,1,0,1767226200000000,NULL,NULL,0,'',1,1767225600000000,'old-worker','retrying',1767225600000000,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,'ba0dd475847a8d14',NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01172674ECA0850845E4C013D9','default','','insert',1,'paused',4,5,NULL,'{"number":1}',NULL,NULL,NULL,NULL,'{"case":"chunked 1"}',X'00607F12D4B681F648C4104614DDEA67D90C1F1ED816A4E0F701',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,17,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01172C78C9B04B8CAC6BB0E5AA','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":2}',NULL,NULL,NULL,NULL,'{"case":"ordered 2"}',X'00019A980CFF7F9344C62F045171CE6C72B2185B0FFFC868D201',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,18,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0117317A5DA19110A9DFCC2326','default','','insert',1,'paused',4,5,NULL,'{"number":2}',NULL,NULL,NULL,NULL,'{"case":"chunked 2"}',X'0050D770603046D41EDE1C8BAEC4B3FFAE7171033A83EE095F01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,19,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01173E745A93C19250A74A06D0','default','','ledger',1,'default',4,2,NULL,'{"account":"cash","entry":3}',NULL,NULL,NULL,NULL,'{"case":"ordered 3"}',X'0021B147701CEF7B6A17AC2BAACEF865071251100F4A0736BC01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,20,'account=cash',NULL,NULL,1,0,0,1767225600000000,NULL,NULL,2,'~5account=cash',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01174375DD91A199E46A91E550','default','','insert',1,'paused',4,5,NULL,'{"number":3}',NULL,NULL,NULL,NULL,'{"case":"chunked 3"}',X'00E912C66048A612D6B1AB860FB0A9FDF343776D3941482A7A01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,21,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,NULL,NULL,'5*#1b3a42141c3b1bf3=#ef27c30d04f216d5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0117487F2293E234894F4EB74F','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,'{"case":"unique while active"}',X'00551EA0923645C241AAF09E3DA39B70F32A590915097BBEBD01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":null,"on_conflict":"return","max_wait":null}',NULL,1767225600000000,22,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369w',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB01174C7E588600F22FD6C91811','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,'{"case":"unique while queued"}',X'00BBF6AD59825CB3ACEAFBDA8E77E08BD73F3C9C9867484E6201',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":["document"],"while_":"queued","period":null,"on_conflict":"return","max_wait":null}',NULL,1767225600000000,23,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ac4da19e72528a9e9dd36477aa5f2603f226a2eeq',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "actorjobs_runs" VALUES(X'01A2BB0117547E68B403A3735DAA3A93','default','','reindex',1,'paused',4,5,NULL,'{"document":7}',NULL,NULL,NULL,NULL,'{"case":"unique per period"}',X'00FBD0BDB02CE46726C9AC9FD20E74EDD905AE634198EDF20B01',NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,NULL,'{"by":null,"while_":"active","period":3600.0,"on_conflict":"return","max_wait":null}',NULL,1767225600000000,24,NULL,NULL,NULL,1,0,0,1767225600000000,NULL,'ec6022d4cb75f0e6bc11937cde48a347e523c369p.490896',NULL,'5',0,NULL,NULL,'queued',NULL,NULL,NULL,NULL,NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,NULL);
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
INSERT INTO "actorjobs_schedules" VALUES('default','report','{"cron":"15 0 * * *","tz":"UTC","every":null,"misfire":"one","overlap":"allow","jitter":0.0}','{"v":1,"job":"echo","version":1,"queue":"default","payload":{"text":"tick"},"constructor_args":{},"tenant":null,"tracestate":null,"attempt":0,"max_attempts":5,"retry":null,"timeout":null,"unique":null,"retention":null,"batch":null,"after":[],"replay_of":null,"replay_if":null,"deduplication_key":null,"replay_from":null,"dispatched_by":null,"delay":null,"run_at":null,"expires_in":null,"priority":4,"idempotency_key":null,"key_expires_in":null,"on_failed_key":null,"tags":[],"meta":{"case":"tick"},"script":"tests.compatibility.releases.jobs:echo","partition_key":"5"}',0,NULL,NULL,1767226500000000,1767226500000000,NULL,NULL,NULL,0,NULL);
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
INSERT INTO "actorjobs_steps" VALUES(X'01A2BB01169D72FFB514259432A68A3A','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BB0116A07ECD84BB32FDD7CE5E8A','reserve','step','done',2,'',1,0,'"reserved"',NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BB01169D72FFB514259432A68A3A','wait_for(approval)','wait','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,NULL,1767225600000000,1767225600000000);
INSERT INTO "actorjobs_steps" VALUES(X'01A2BB0116A07ECD84BB32FDD7CE5E8A','sleep(cool off)','sleep','pending',3,'',1,0,NULL,NULL,NULL,NULL,NULL,NULL,1767226200000000,1767225600000000,1767225600000000);
CREATE TABLE actorjobs_streams (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	last_id INTEGER NOT NULL, 
	seq INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	value TEXT NOT NULL, 
	PRIMARY KEY (run_id, last_id, seq)
);
INSERT INTO "actorjobs_streams" VALUES(X'01A2BB0116677FDA886ABAF3F564BFD2',1,1,1,'[[[null,"","\"first\"",0]],[[null,1,"",0]]]');
CREATE TABLE actorjobs_waits (
	run_id BLOB CHECK (run_id IS NULL OR (typeof(run_id) = 'blob' AND length(run_id) = 16)) NOT NULL, 
	name VARCHAR(255) NOT NULL, 
	source VARCHAR(100) NOT NULL, 
	awaited_id BLOB CHECK (awaited_id IS NULL OR (typeof(awaited_id) = 'blob' AND length(awaited_id) = 16)), 
	state VARCHAR(16) NOT NULL, 
	PRIMARY KEY (run_id, name, source)
);
INSERT INTO "actorjobs_waits" VALUES(X'01A2BB01169D72FFB514259432A68A3A','wait_for(approval)','approval',NULL,'message');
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
INSERT INTO "actorjobs_workers" VALUES('old-worker','default','old-host','old-boot',8737,NULL,1767225600000000,1767225600000000,NULL,NULL,0.0,15.0,0,'e3b0c44298fc1c14',' default paused ','{"jobs":{"echo":1,"append":1,"flaky":1,"stream":1,"order":1,"ledger":1,"insert":1,"summarize":1,"reindex":1},"queues":{"default":10,"paused":10},"startup_errors":{},"unavailable_queues":{},"errors":{},"reports_metrics":false,"schedules":[],"schedules_digest":"e3b0c44298fc1c14","time_zones":"2025b","version":"0.1.0","connections":0,"secret_fields":{},"titles":{},"display_fields":{},"limits":{"account":{"concurrency":1}},"partitions":{"job ledger":"#aa3e5ed9bc25505e","job insert":"#db7bcaf3135b2886"}}');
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

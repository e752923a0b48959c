CREATE TABLE public.checkpoint_blobs (
    thread_id text NOT NULL,
    checkpoint_ns text DEFAULT ''::text NOT NULL,
    channel text NOT NULL,
    type text NOT NULL,
    blob bytea
);
CREATE TABLE public.checkpoint_migrations (
    v integer NOT NULL
);
CREATE TABLE public.checkpoint_writes (
    thread_id text NOT NULL,
    checkpoint_ns text DEFAULT ''::text NOT NULL,
    checkpoint_id text NOT NULL,
    task_id text NOT NULL,
    idx integer NOT NULL,
    channel text NOT NULL,
    type text,
    blob bytea NOT NULL,
    task_path text DEFAULT ''::text NOT NULL
);
CREATE TABLE public.checkpoints (
    thread_id text NOT NULL,
    checkpoint_ns text DEFAULT ''::text NOT NULL,
    type text,
    checkpoint jsonb NOT NULL,
    metadata jsonb DEFAULT '{}'::jsonb NOT NULL
);
CREATE TABLE public.store (
    prefix text NOT NULL,
    key text NOT NULL,
    value jsonb NOT NULL,
    created_at timestamp with time zone DEFAULT CURRENT_TIMESTAMP,
    updated_at timestamp with time zone DEFAULT CURRENT_TIMESTAMP,
    expires_at timestamp with time zone,
    ttl_minutes integer
);
CREATE TABLE public.store_migrations (
    v integer NOT NULL
);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'messages', 'msgpack', '\x91c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f61336336356464612d613364342d343864652d623361332d386633626635383935333633b36d6f64656c5f76616c69646174655f6a736f6e');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'order', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'branch:to:pay', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'stage', 'msgpack', '\xd80093a3617070a55374616765a470616964');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'note', 'msgpack', '\xac7061696420696e2066756c6c');
INSERT INTO public.checkpoint_migrations VALUES (0);
INSERT INTO public.checkpoint_migrations VALUES (1);
INSERT INTO public.checkpoint_migrations VALUES (2);
INSERT INTO public.checkpoint_migrations VALUES (3);
INSERT INTO public.checkpoint_migrations VALUES (4);
INSERT INTO public.checkpoint_migrations VALUES (5);
INSERT INTO public.checkpoint_migrations VALUES (6);
INSERT INTO public.checkpoint_migrations VALUES (7);
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-9477-64db-8000-3b86fafe2b74', 'fa1361ce-039a-bfaa-f0d7-f90fe024ec73', 0, 'stage', 'msgpack', '\xd80093a3617070a55374616765a470616964', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-9477-64db-8000-3b86fafe2b74', 'fa1361ce-039a-bfaa-f0d7-f90fe024ec73', 1, 'note', 'msgpack', '\xac7061696420696e2066756c6c', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-9477-64db-8000-3b86fafe2b74', 'fa1361ce-039a-bfaa-f0d7-f90fe024ec73', 2, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a161', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-9477-64db-8000-3b86fafe2b74', 'fa1361ce-039a-bfaa-f0d7-f90fe024ec73', 3, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a162', '~__pregel_pull, pay');
INSERT INTO public.checkpoints VALUES ('1', '', NULL, '{"v": 3, "id": "1f200921-9481-6a8a-8001-5931b04fc61f", "ts": "2026-12-25T18:36:29.128757+00:00", "pending_sends": [], "versions_seen": {"pay": {"branch:to:pay": "00000000000000000000000000000002.0.31160029583872173"}, "__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.05406276574168656"}}, "channel_versions": {"note": "00000000000000000000000000000003.0.30169445716369925", "order": "00000000000000000000000000000002.0.35390672490641684", "stage": "00000000000000000000000000000003.0.4172576968106062", "messages": "00000000000000000000000000000002.0.46463684077557266", "__start__": "00000000000000000000000000000002.0.45204731826210953", "branch:to:pay": "00000000000000000000000000000003.0.7689491930421405"}}', '{"step": 1, "source": "loop", "writes": {"pay": {"note": "paid in full", "stage": {"id": ["app", "Stage"], "lc": 2, "args": ["paid"], "type": "constructor"}}}, "parents": {}, "thread_id": "1"}');
INSERT INTO public.store VALUES ('memories.ada', 'allergy', '{"text": "peanuts"}', '2026-12-25 18:36:29.208439+00', '2026-12-25 18:36:29.208439+00', NULL, NULL);
INSERT INTO public.store_migrations VALUES (0);
INSERT INTO public.store_migrations VALUES (1);
INSERT INTO public.store_migrations VALUES (2);
INSERT INTO public.store_migrations VALUES (3);
ALTER TABLE ONLY public.checkpoint_blobs
    ADD CONSTRAINT checkpoint_blobs_pkey PRIMARY KEY (thread_id, checkpoint_ns, channel);
ALTER TABLE ONLY public.checkpoint_migrations
    ADD CONSTRAINT checkpoint_migrations_pkey PRIMARY KEY (v);
ALTER TABLE ONLY public.checkpoint_writes
    ADD CONSTRAINT checkpoint_writes_pkey PRIMARY KEY (thread_id, checkpoint_ns, checkpoint_id, task_id, idx);
ALTER TABLE ONLY public.checkpoints
    ADD CONSTRAINT checkpoints_pkey PRIMARY KEY (thread_id, checkpoint_ns);
ALTER TABLE ONLY public.store_migrations
    ADD CONSTRAINT store_migrations_pkey PRIMARY KEY (v);
ALTER TABLE ONLY public.store
    ADD CONSTRAINT store_pkey PRIMARY KEY (prefix, key);
CREATE INDEX checkpoint_blobs_thread_id_idx ON public.checkpoint_blobs USING btree (thread_id);
CREATE INDEX checkpoint_writes_thread_id_idx ON public.checkpoint_writes USING btree (thread_id);
CREATE INDEX checkpoints_thread_id_idx ON public.checkpoints USING btree (thread_id);
CREATE INDEX idx_store_expires_at ON public.store USING btree (expires_at) WHERE (expires_at IS NOT NULL);
CREATE INDEX store_prefix_idx ON public.store USING btree (prefix text_pattern_ops);

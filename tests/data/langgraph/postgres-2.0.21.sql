CREATE TABLE public.checkpoint_blobs (
    thread_id text NOT NULL,
    checkpoint_ns text DEFAULT ''::text NOT NULL,
    channel text NOT NULL,
    version text NOT NULL,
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
    checkpoint_id text NOT NULL,
    parent_checkpoint_id text,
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
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', '00000000000000000000000000000001.0.7268362213379227', 'msgpack', '\x82a86d6573736167657391c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f31383034633563382d373030322d346639642d383637622d303361336662373665646166b36d6f64656c5f76616c69646174655f6a736f6ea56f72646572c7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', '00000000000000000000000000000002.0.560519469839236', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'messages', '00000000000000000000000000000002.0.9822001825761636', 'msgpack', '\x91c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f31383034633563382d373030322d346639642d383637622d303361336662373665646166b36d6f64656c5f76616c69646174655f6a736f6e');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'order', '00000000000000000000000000000002.0.3751807459920433', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'branch:to:pay', '00000000000000000000000000000002.0.11026951253180806', 'null', '\x');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'branch:to:pay', '00000000000000000000000000000003.0.283275054647101', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'stage', '00000000000000000000000000000003.0.8596865162827433', 'msgpack', '\xd80093a3617070a55374616765a470616964');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'note', '00000000000000000000000000000003.0.23514465519715455', 'msgpack', '\xac7061696420696e2066756c6c');
INSERT INTO public.checkpoint_migrations VALUES (0);
INSERT INTO public.checkpoint_migrations VALUES (1);
INSERT INTO public.checkpoint_migrations VALUES (2);
INSERT INTO public.checkpoint_migrations VALUES (3);
INSERT INTO public.checkpoint_migrations VALUES (4);
INSERT INTO public.checkpoint_migrations VALUES (5);
INSERT INTO public.checkpoint_migrations VALUES (6);
INSERT INTO public.checkpoint_migrations VALUES (7);
INSERT INTO public.checkpoint_migrations VALUES (8);
INSERT INTO public.checkpoint_migrations VALUES (9);
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8cdd-67b0-bfff-4764b6f172c6', '03d3facf-24a8-831f-437b-66a456e2f1d3', 0, 'messages', 'msgpack', '\x91c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f31383034633563382d373030322d346639642d383637622d303361336662373665646166b36d6f64656c5f76616c69646174655f6a736f6e', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8cdd-67b0-bfff-4764b6f172c6', '03d3facf-24a8-831f-437b-66a456e2f1d3', 1, 'order', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8cdd-67b0-bfff-4764b6f172c6', '03d3facf-24a8-831f-437b-66a456e2f1d3', 2, 'branch:to:pay', 'null', '\x', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8d01-68bf-8000-70d4f175f164', 'ce68a455-1658-7071-001c-48be2a7367b1', 0, 'stage', 'msgpack', '\xd80093a3617070a55374616765a470616964', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8d01-68bf-8000-70d4f175f164', 'ce68a455-1658-7071-001c-48be2a7367b1', 1, 'note', 'msgpack', '\xac7061696420696e2066756c6c', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8d01-68bf-8000-70d4f175f164', 'ce68a455-1658-7071-001c-48be2a7367b1', 2, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a161', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200921-8d01-68bf-8000-70d4f175f164', 'ce68a455-1658-7071-001c-48be2a7367b1', 3, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a162', '~__pregel_pull, pay');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200921-8cdd-67b0-bfff-4764b6f172c6', NULL, NULL, '{"v": 3, "id": "1f200921-8cdd-67b0-bfff-4764b6f172c6", "ts": "2026-12-25T18:36:28.327508+00:00", "pending_sends": [], "versions_seen": {"__input__": {}}, "channel_versions": {"__start__": "00000000000000000000000000000001.0.7268362213379227"}}', '{"step": -1, "source": "input", "writes": {"__start__": {"order": {"id": ["app", "Order"], "lc": 2, "type": "constructor", "kwargs": {"number": 7}}, "messages": [{"id": ["langchain", "schema", "messages", "HumanMessage"], "lc": 1, "type": "constructor", "kwargs": {"id": "lc_1804c5c8-7002-4f9d-867b-03a3fb76edaf", "type": "human", "content": "hi"}}]}}, "parents": {}, "thread_id": "1"}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200921-8d01-68bf-8000-70d4f175f164', '1f200921-8cdd-67b0-bfff-4764b6f172c6', NULL, '{"v": 3, "id": "1f200921-8d01-68bf-8000-70d4f175f164", "ts": "2026-12-25T18:36:28.342277+00:00", "pending_sends": [], "versions_seen": {"__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.7268362213379227"}}, "channel_versions": {"order": "00000000000000000000000000000002.0.3751807459920433", "messages": "00000000000000000000000000000002.0.9822001825761636", "__start__": "00000000000000000000000000000002.0.560519469839236", "branch:to:pay": "00000000000000000000000000000002.0.11026951253180806"}}', '{"step": 0, "source": "loop", "writes": null, "parents": {}, "thread_id": "1"}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200921-8d14-634c-8001-a4187556d84b', '1f200921-8d01-68bf-8000-70d4f175f164', NULL, '{"v": 3, "id": "1f200921-8d14-634c-8001-a4187556d84b", "ts": "2026-12-25T18:36:28.349920+00:00", "pending_sends": [], "versions_seen": {"pay": {"branch:to:pay": "00000000000000000000000000000002.0.11026951253180806"}, "__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.7268362213379227"}}, "channel_versions": {"note": "00000000000000000000000000000003.0.23514465519715455", "order": "00000000000000000000000000000002.0.3751807459920433", "stage": "00000000000000000000000000000003.0.8596865162827433", "messages": "00000000000000000000000000000002.0.9822001825761636", "__start__": "00000000000000000000000000000002.0.560519469839236", "branch:to:pay": "00000000000000000000000000000003.0.283275054647101"}}', '{"step": 1, "source": "loop", "writes": {"pay": {"note": "paid in full", "stage": {"id": ["app", "Stage"], "lc": 2, "args": ["paid"], "type": "constructor"}}}, "parents": {}, "thread_id": "1"}');
INSERT INTO public.store VALUES ('memories.ada', 'allergy', '{"text": "peanuts"}', '2026-12-25 18:36:28.518002+00', '2026-12-25 18:36:28.518002+00', NULL, NULL);
INSERT INTO public.store_migrations VALUES (0);
INSERT INTO public.store_migrations VALUES (1);
INSERT INTO public.store_migrations VALUES (2);
INSERT INTO public.store_migrations VALUES (3);
ALTER TABLE ONLY public.checkpoint_blobs
    ADD CONSTRAINT checkpoint_blobs_pkey PRIMARY KEY (thread_id, checkpoint_ns, channel, version);
ALTER TABLE ONLY public.checkpoint_migrations
    ADD CONSTRAINT checkpoint_migrations_pkey PRIMARY KEY (v);
ALTER TABLE ONLY public.checkpoint_writes
    ADD CONSTRAINT checkpoint_writes_pkey PRIMARY KEY (thread_id, checkpoint_ns, checkpoint_id, task_id, idx);
ALTER TABLE ONLY public.checkpoints
    ADD CONSTRAINT checkpoints_pkey PRIMARY KEY (thread_id, checkpoint_ns, checkpoint_id);
ALTER TABLE ONLY public.store_migrations
    ADD CONSTRAINT store_migrations_pkey PRIMARY KEY (v);
ALTER TABLE ONLY public.store
    ADD CONSTRAINT store_pkey PRIMARY KEY (prefix, key);
CREATE INDEX checkpoint_blobs_thread_id_idx ON public.checkpoint_blobs USING btree (thread_id);
CREATE INDEX checkpoint_writes_thread_id_idx ON public.checkpoint_writes USING btree (thread_id);
CREATE INDEX checkpoints_thread_id_idx ON public.checkpoints USING btree (thread_id);
CREATE INDEX idx_store_expires_at ON public.store USING btree (expires_at) WHERE (expires_at IS NOT NULL);
CREATE INDEX store_prefix_idx ON public.store USING btree (prefix text_pattern_ops);

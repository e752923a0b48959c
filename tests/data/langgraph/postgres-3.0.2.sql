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
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', '00000000000000000000000000000001.0.2645546687413517', 'msgpack', '\x82a86d6573736167657391c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f66353332333736662d653563322d346338632d616139662d363433613736623262316437b36d6f64656c5f76616c69646174655f6a736f6ea56f72646572c7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'messages', '00000000000000000000000000000002.0.27859954864185277', 'msgpack', '\x91c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f66353332333736662d653563322d346338632d616139662d363433613736623262316437b36d6f64656c5f76616c69646174655f6a736f6e');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'order', '00000000000000000000000000000002.0.27859954864185277', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'stage', '00000000000000000000000000000003.0.1962545250651534', 'msgpack', '\xd80093a3617070a55374616765a470616964');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__pregel_tasks', '00000000000000000000000000000003.0.1962545250651534', 'msgpack', '\x92c71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a161c71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a162');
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
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-219b-6d29-bfff-f67bf88097c7', 'a431c17d-b128-248f-aae9-77af598cd439', 0, 'messages', 'msgpack', '\x91c7af0594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676586a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964d9276c635f66353332333736662d653563322d346338632d616139662d363433613736623262316437b36d6f64656c5f76616c69646174655f6a736f6e', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-219b-6d29-bfff-f67bf88097c7', 'a431c17d-b128-248f-aae9-77af598cd439', 1, 'order', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-219b-6d29-bfff-f67bf88097c7', 'a431c17d-b128-248f-aae9-77af598cd439', 2, 'branch:to:pay', 'null', '\x', '~__pregel_pull, __start__');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-21c3-6fe4-8000-da38b5fd8991', 'a53b15d3-4d45-7975-c279-5d81718092ae', 0, 'stage', 'msgpack', '\xd80093a3617070a55374616765a470616964', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-21c3-6fe4-8000-da38b5fd8991', 'a53b15d3-4d45-7975-c279-5d81718092ae', 1, 'note', 'msgpack', '\xac7061696420696e2066756c6c', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-21c3-6fe4-8000-da38b5fd8991', 'a53b15d3-4d45-7975-c279-5d81718092ae', 2, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a161', '~__pregel_pull, pay');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f200924-21c3-6fe4-8000-da38b5fd8991', 'a53b15d3-4d45-7975-c279-5d81718092ae', 3, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a162', '~__pregel_pull, pay');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200924-219b-6d29-bfff-f67bf88097c7', NULL, NULL, '{"v": 4, "id": "1f200924-219b-6d29-bfff-f67bf88097c7", "ts": "2026-12-25T18:37:37.611489+00:00", "versions_seen": {"__input__": {}}, "channel_values": {}, "channel_versions": {"__start__": "00000000000000000000000000000001.0.2645546687413517"}, "updated_channels": ["__start__"]}', '{"step": -1, "source": "input", "parents": {}}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200924-21c3-6fe4-8000-da38b5fd8991', '1f200924-219b-6d29-bfff-f67bf88097c7', NULL, '{"v": 4, "id": "1f200924-21c3-6fe4-8000-da38b5fd8991", "ts": "2026-12-25T18:37:37.627933+00:00", "versions_seen": {"__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.2645546687413517"}}, "channel_values": {"branch:to:pay": null}, "channel_versions": {"order": "00000000000000000000000000000002.0.27859954864185277", "messages": "00000000000000000000000000000002.0.27859954864185277", "__start__": "00000000000000000000000000000002.0.27859954864185277", "branch:to:pay": "00000000000000000000000000000002.0.27859954864185277"}, "updated_channels": ["branch:to:pay", "messages", "order"]}', '{"step": 0, "source": "loop", "parents": {}}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f200924-21e0-6099-8001-3480ea1e3b8d', '1f200924-21c3-6fe4-8000-da38b5fd8991', NULL, '{"v": 4, "id": "1f200924-21e0-6099-8001-3480ea1e3b8d", "ts": "2026-12-25T18:37:37.639420+00:00", "versions_seen": {"pay": {"branch:to:pay": "00000000000000000000000000000002.0.27859954864185277"}, "__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.2645546687413517"}}, "channel_values": {"note": "paid in full"}, "channel_versions": {"note": "00000000000000000000000000000003.0.1962545250651534", "order": "00000000000000000000000000000002.0.27859954864185277", "stage": "00000000000000000000000000000003.0.1962545250651534", "messages": "00000000000000000000000000000002.0.27859954864185277", "__start__": "00000000000000000000000000000002.0.27859954864185277", "branch:to:pay": "00000000000000000000000000000003.0.1962545250651534", "__pregel_tasks": "00000000000000000000000000000003.0.1962545250651534"}, "updated_channels": ["__pregel_tasks", "note", "stage"]}', '{"step": 1, "source": "loop", "parents": {}}');
INSERT INTO public.store VALUES ('memories.ada', 'allergy', '{"text": "peanuts"}', '2026-12-25 18:37:37.922093+00', '2026-12-25 18:37:37.922093+00', NULL, NULL);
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

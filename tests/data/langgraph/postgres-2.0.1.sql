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
    blob bytea NOT NULL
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
    updated_at timestamp with time zone DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE public.store_migrations (
    v integer NOT NULL
);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', '00000000000000000000000000000001.0.48449956246765624', 'msgpack', '\x82a86d6573736167657391c7900594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676587a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964c0a76578616d706c65c2b36d6f64656c5f76616c69646174655f6a736f6ea56f72646572c7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', '__start__', '00000000000000000000000000000002.0.16210863963032063', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'messages', '00000000000000000000000000000002.0.5407179219784106', 'msgpack', '\x91c7900594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676587a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964c0a76578616d706c65c2b36d6f64656c5f76616c69646174655f6a736f6e');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'order', '00000000000000000000000000000002.0.5549025647788166', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'start:pay', '00000000000000000000000000000002.0.3029121415043179', 'msgpack', '\xa95f5f73746172745f5f');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'start:pay', '00000000000000000000000000000003.0.47408028587314666', 'empty', NULL);
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'pay', '00000000000000000000000000000003.0.2850288221265952', 'msgpack', '\xa3706179');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'stage', '00000000000000000000000000000003.0.7169012658018378', 'msgpack', '\xd80093a3617070a55374616765a470616964');
INSERT INTO public.checkpoint_blobs VALUES ('1', '', 'note', '00000000000000000000000000000003.0.8761205484760025', 'msgpack', '\xac7061696420696e2066756c6c');
INSERT INTO public.checkpoint_migrations VALUES (0);
INSERT INTO public.checkpoint_migrations VALUES (1);
INSERT INTO public.checkpoint_migrations VALUES (2);
INSERT INTO public.checkpoint_migrations VALUES (3);
INSERT INTO public.checkpoint_migrations VALUES (4);
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f63-6093-bfff-b5a9320599f4', '6e6b5d50-9f5d-9f2e-71b5-aaee0912b894', 0, 'messages', 'msgpack', '\x91c7900594bd6c616e67636861696e5f636f72652e6d657373616765732e68756d616eac48756d616e4d65737361676587a7636f6e74656e74a26869b16164646974696f6e616c5f6b776172677380b1726573706f6e73655f6d6574616461746180a474797065a568756d616ea46e616d65c0a26964c0a76578616d706c65c2b36d6f64656c5f76616c69646174655f6a736f6e');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f63-6093-bfff-b5a9320599f4', '6e6b5d50-9f5d-9f2e-71b5-aaee0912b894', 1, 'order', 'msgpack', '\xc7140293a3617070a54f7264657281a66e756d62657207');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f63-6093-bfff-b5a9320599f4', '6e6b5d50-9f5d-9f2e-71b5-aaee0912b894', 2, 'start:pay', 'msgpack', '\xa95f5f73746172745f5f');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', 'f7c73885-88a0-3f39-6334-071feb9d0c6e', 0, 'pay', 'msgpack', '\xa3706179');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', 'f7c73885-88a0-3f39-6334-071feb9d0c6e', 1, 'stage', 'msgpack', '\xd80093a3617070a55374616765a470616964');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', 'f7c73885-88a0-3f39-6334-071feb9d0c6e', 2, 'note', 'msgpack', '\xac7061696420696e2066756c6c');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', 'f7c73885-88a0-3f39-6334-071feb9d0c6e', 3, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a161');
INSERT INTO public.checkpoint_writes VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', 'f7c73885-88a0-3f39-6334-071feb9d0c6e', 4, '__pregel_tasks', 'msgpack', '\xc71e0193af6c616e6767726170682e7479706573a453656e6492a473686970a162');
INSERT INTO public.checkpoints VALUES ('1', '', '1f20091f-5f63-6093-bfff-b5a9320599f4', NULL, NULL, '{"v": 1, "id": "1f20091f-5f63-6093-bfff-b5a9320599f4", "ts": "2026-12-25T18:35:29.871670+00:00", "pending_sends": [], "versions_seen": {"__input__": {}}, "channel_versions": {"__start__": "00000000000000000000000000000001.0.48449956246765624"}}', '{"step": -1, "source": "input", "writes": {"__start__": {"order": {"id": ["app", "Order"], "lc": 2, "type": "constructor", "kwargs": {"number": 7}}, "messages": [{"id": ["langchain", "schema", "messages", "HumanMessage"], "lc": 1, "type": "constructor", "kwargs": {"type": "human", "content": "hi"}}]}}, "parents": {}}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f20091f-5f76-6e3c-8000-a4423295a71d', '1f20091f-5f63-6093-bfff-b5a9320599f4', NULL, '{"v": 1, "id": "1f20091f-5f76-6e3c-8000-a4423295a71d", "ts": "2026-12-25T18:35:29.879794+00:00", "pending_sends": [], "versions_seen": {"__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.48449956246765624"}}, "channel_versions": {"order": "00000000000000000000000000000002.0.5549025647788166", "messages": "00000000000000000000000000000002.0.5407179219784106", "__start__": "00000000000000000000000000000002.0.16210863963032063", "start:pay": "00000000000000000000000000000002.0.3029121415043179"}}', '{"step": 0, "source": "loop", "writes": null, "parents": {}}');
INSERT INTO public.checkpoints VALUES ('1', '', '1f20091f-5f92-6dfb-8001-a9c66adaf90a', '1f20091f-5f76-6e3c-8000-a4423295a71d', NULL, '{"v": 1, "id": "1f20091f-5f92-6dfb-8001-a9c66adaf90a", "ts": "2026-12-25T18:35:29.891248+00:00", "pending_sends": [], "versions_seen": {"pay": {"start:pay": "00000000000000000000000000000002.0.3029121415043179"}, "__input__": {}, "__start__": {"__start__": "00000000000000000000000000000001.0.48449956246765624"}}, "channel_versions": {"pay": "00000000000000000000000000000003.0.2850288221265952", "note": "00000000000000000000000000000003.0.8761205484760025", "order": "00000000000000000000000000000002.0.5549025647788166", "stage": "00000000000000000000000000000003.0.7169012658018378", "messages": "00000000000000000000000000000002.0.5407179219784106", "__start__": "00000000000000000000000000000002.0.16210863963032063", "start:pay": "00000000000000000000000000000003.0.47408028587314666"}}', '{"step": 1, "source": "loop", "writes": {"pay": {"note": "paid in full", "stage": {"id": ["app", "Stage"], "lc": 2, "args": ["paid"], "type": "constructor"}}}, "parents": {}}');
INSERT INTO public.store VALUES ('memories.ada', 'allergy', '{"text": "peanuts"}', '2026-12-25 18:35:30.026828+00', '2026-12-25 18:35:30.026828+00');
INSERT INTO public.store_migrations VALUES (0);
INSERT INTO public.store_migrations VALUES (1);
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
CREATE INDEX store_prefix_idx ON public.store USING btree (prefix text_pattern_ops);

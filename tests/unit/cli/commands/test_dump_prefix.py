"""`dump --prefix` hands over one customer's keys, and nothing of the others."""

from datetime import timedelta

from statehouse.integrations.chat import Chat


def test_it_has_only_those_keys_and_loads_again(ctl, client):
    client.put("shop", "user-1/cart", "tea", ttl=3600)
    with client.begin_transaction() as tx:
        tx.put("shop", "user-10/cart", "coffee")
        tx.set_attributes("shop", {"last_customer": "user-10"})
    client.put("shop", "user-1/later", "cake")
    dump = ctl("dump", "shop", "--prefix", "user-1/", "--at", tx.commit_ts)
    assert "user-10" not in dump.out
    assert ctl("load", "copy", "-", stdin=dump.out).code == 0
    assert client.list_keys("copy") == ["user-1/cart"]
    assert client.tooling.get_ttls("copy", ["user-1/cart"]) == {"user-1/cart": timedelta(hours=1)}


def test_a_prefix_within_a_name_needs_consent(ctl, client):
    client.put("shop", "user-10/cart", "coffee")
    refused = ctl("dump", "shop", "--prefix", "user-1")
    assert (refused.code, refused.out) == (1, "")
    assert "coffee" in ctl("dump", "shop", "--prefix", "user-1", "--partial-names").out
    assert ctl("dump", "shop", "--prefix", "").code == 2
    assert ctl("dump", "shop", "--prefix", "user-10/", "--history").code == 2


def test_a_part_of_a_thread_is_only_text_but_its_other_keys_load(ctl, client):
    Chat("c", client).append({"role": "user", "content": "Hello"})
    (item,) = client.list_keys("chat/c")
    client.put("chat/c", "notes/1", "mine")
    assert "only as a whole" in ctl("dump", "chat/c", "--prefix", item).err
    assert "Hello" in ctl("dump", "chat/c", "--prefix", item, "--format", "text").out
    assert ctl("load", "x", "-", stdin=ctl("dump", "chat/c", "--prefix", "notes/").out).code == 0

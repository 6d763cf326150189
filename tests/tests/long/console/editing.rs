//! Tests how users change keys. The page shows a preview of each change, and asks before it
//! overwrites another user's change.

use anyhow::{Result, ensure};
use serde_json::json;
use xtask::gateway::encoded as base64;

use crate::console::site::{Site, checks};

const REVIEW: &str = "Review the change";

#[test]
fn keys_are_changed_safely() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.check_all(checks![
        an_edit_shows_its_differences_before_it_is_written,
        an_edit_does_not_overwrite_the_change_of_somebody_else,
        unsaved_text_survives_a_look_at_another_key,
        line_ends_and_bytes_survive_an_edit,
        a_value_of_a_megabyte_can_be_edited,
        a_key_is_deleted_and_restored,
        a_new_key_never_replaces_an_existing_key,
        an_old_value_is_restored_over_the_current_one,
        a_key_with_markup_and_odd_bytes_is_edited_and_deleted,
        a_value_with_windows_line_ends_is_no_draft_before_it_is_edited,
        the_page_says_why_a_large_binary_value_cannot_be_edited,
        a_repeated_enter_confirms_nothing,
        the_focus_returns_when_a_dialog_closes,
        going_back_closes_a_dialog_which_names_its_store,
        the_draft_of_a_new_key_keeps_its_name,
    ])
}

fn an_edit_shows_its_differences_before_it_is_written(site: &Site) -> Result<()> {
    let lease = site.node.call("lease/grant", &json!({"TTL": "600"}))?["ID"].clone();
    let request = json!({"key": base64("edit/a"), "value": base64("one\ntwo\n"), "lease": lease});
    site.node.call("kv/put", &request)?;
    site.open("keys?key=edit/a")?;
    site.page.click("a.button", "Edit")?;
    let text = "one\n<b>zwei</b> \"2\"\n二\n";
    site.page.fill("textarea", text)?;
    site.page.click("button", REVIEW)?;
    site.page.until("text('dialog .change.removed') === '- two'")?;
    ensure!(site.stored("edit/a")? == "one\ntwo\n", "written too early");
    site.page.click("dialog button", "Write")?;
    site.page.until(&format!("pick('pre.value')?.textContent === {}", json!(text)))?;
    ensure!(site.stored("edit/a")? == text);
    // The change must not detach the key from its lease.
    let stored = site.node.call("kv/range", &json!({"key": base64("edit/a")}))?;
    ensure!(stored["kvs"][0]["lease"] == lease, "{stored}");
    Ok(())
}

fn an_edit_does_not_overwrite_the_change_of_somebody_else(site: &Site) -> Result<()> {
    site.node.put("edit/both", "old")?;
    site.open("keys?key=edit/both&edit=1")?;
    site.page.fill("textarea", "mine")?;
    site.page.click("button", REVIEW)?;
    site.page.until("pick('dialog button', 'Write')")?;
    site.node.put("edit/both", "theirs")?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('dialog .error', 'Somebody has changed this key')")?;
    ensure!(site.stored("edit/both")? == "theirs");
    // The dialog now shows the other user's change. A second click on "Write" would overwrite this
    // change.
    ensure!(site.text("dialog .change.removed")? == "- theirs");
    site.page.press("Escape")?;
    site.page.until("!pick('dialog') && pick('textarea').value === 'mine'")?;
    site.page.click("button", REVIEW)?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('dialog .error', 'Somebody has changed this key')")?;
    site.page.click("dialog button", "Write")?;
    site.page.until("!pick('dialog') && text('pre.value') === 'mine'")?;
    ensure!(site.stored("edit/both")? == "mine");
    Ok(())
}

fn unsaved_text_survives_a_look_at_another_key(site: &Site) -> Result<()> {
    site.node.put("draft/a", "a")?;
    site.node.put("draft/b", "b")?;
    site.open("keys?key=draft/a&edit=1")?;
    site.page.fill("textarea", "unsaved")?;
    site.page.until("text('.editor [role=status]')?.startsWith('7 B')")?;
    site.page.click(".row a", "b")?;
    site.page.until("text('pre.value') === 'b'")?;
    site.page.run("history.back()")?;
    site.page.until("pick('textarea')?.value === 'unsaved'")?;
    ensure!(!site.text(".editor")?.contains("Somebody has changed the key"));
    site.page.click(".row a", "b")?;
    site.page.until("text('pre.value') === 'b'")?;
    site.node.put("draft/a", "theirs")?;
    site.page.run("history.back()")?;
    site.page.until("text('.editor .warn')?.includes('Somebody has changed the key')")?;
    site.page.click("button", "Discard")?;
    site.page.until("text('pre.value') === 'theirs'")
}

fn line_ends_and_bytes_survive_an_edit(site: &Site) -> Result<()> {
    for (key, value, text, expected) in [
        ("windows", &b"a\r\nb\r\n"[..], "a\nc\n", &b"a\r\nc\r\n"[..]),
        ("mixed", b"a\r\nb\n", "61 0d 0a 63 0a", b"a\r\nc\n"),
        ("binary", b"\x00\xff", "00 fe", b"\x00\xfe"),
    ] {
        let key = format!("ends/{key}");
        site.node.put(&key, value)?;
        site.open(&format!("keys?key={key}&edit=1"))?;
        site.page.until(&format!("text('h2.key') === {}", json!(key)))?;
        site.page.fill("textarea", text)?;
        site.page.click("button", REVIEW)?;
        site.page.click("dialog button", "Write")?;
        site.page.until("!pick('dialog') && pick('pre.value')")?;
        ensure!(site.node.get(&key)?.as_deref() == Some(expected), "{key}");
    }
    Ok(())
}

fn a_value_of_a_megabyte_can_be_edited(site: &Site) -> Result<()> {
    let value = format!("{}END", "0123456789abcde\n".repeat(1 << 16));
    site.node.put("large/edited", &value)?;
    site.open("keys?key=large/edited&edit=1")?;
    site.page.until("pick('textarea')")?;
    // This edits as typing does. After `setRangeText`, the browser would lay out all lines again.
    site.page.run(
        "const area = pick('textarea'); area.focus(); area.setSelectionRange(0, 1); \
         document.execCommand('insertText', false, 'START')",
    )?;
    site.page.click("button", REVIEW)?;
    site.page.until("text('dialog .change.added mark') === 'START'")?;
    site.page.click("dialog button", "Write")?;
    site.page.until("!pick('dialog') && pick('pre.value')")?;
    ensure!(site.node.get("large/edited")? == Some(format!("START{}", &value[1..]).into_bytes()));
    Ok(())
}

fn a_key_is_deleted_and_restored(site: &Site) -> Result<()> {
    site.node.put("delete/me", "first")?;
    site.node.put("delete/me", "second")?;
    site.node.put("delete/other", "")?;
    site.open("keys?key=delete/me")?;
    site.page.click("button", "Delete…")?;
    site.page.until("pick('dialog .change.removed', '- second')")?;
    // Another client changes the key first, so the page asks again.
    site.node.put("delete/me", "third")?;
    site.page.click("dialog button", "Delete")?;
    site.page.until("pick('dialog .change.removed', '- third')")?;
    ensure!(site.node.get("delete/me")?.is_some());
    site.page.click("dialog button", "Delete")?;
    site.page
        .until("pick('.notice', 'This key does not exist any more') && !pick('.row a', 'me')")?;
    ensure!(site.node.get("delete/me")?.is_none());

    site.page.click(".history li:nth-child(3) a", "")?;
    site.page.click("button", "Restore this value")?;
    site.page.until("pick('dialog .change.added', '+ second')")?;
    site.page.click("dialog button", "Create")?;
    site.page.until("!pick('dialog') && pick('.row a', 'me')")?;
    ensure!(site.stored("delete/me")? == "second");
    Ok(())
}

fn a_new_key_never_replaces_an_existing_key(site: &Site) -> Result<()> {
    site.node.put("create/taken", "theirs")?;
    site.open("keys?prefix=create/")?;
    site.page.click("a.button", "New key")?;
    site.page.fill(".name input", "create/taken")?;
    site.page.fill("textarea", "mine")?;
    site.page.click("button", REVIEW)?;
    site.page.click("dialog button", "Create")?;
    site.page.until("pick('dialog .error', 'This key already exists')")?;
    site.page.press("Escape")?;
    site.page.fill(".name input", r"create/a\nb <i>\xff")?;
    site.page.click("button", REVIEW)?;
    site.page.click("dialog button", "Create")?;
    site.page.until(r"text('h2.key') === 'create/a\\nb <i>\\xff' && pick('.row a', 'a\\nb')")?;
    ensure!(site.stored("create/taken")? == "theirs");
    ensure!(site.node.get(b"create/a\nb <i>\xff")? == Some(b"mine".to_vec()));
    Ok(())
}

fn an_old_value_is_restored_over_the_current_one(site: &Site) -> Result<()> {
    site.node.put("restore/key", "good")?;
    site.node.put("restore/key", "bad")?;
    site.open("keys?key=restore/key")?;
    site.page.click(".history li:nth-child(2) a", "")?;
    site.page.click("button", "Restore this value")?;
    site.page.until("pick('dialog .removed', '- bad') && pick('dialog .added', '+ good')")?;
    site.node.put("restore/key", "worse")?;
    site.page.click("dialog button", "Write")?;
    site.page.until("pick('dialog .removed', '- worse')")?;
    ensure!(site.stored("restore/key")? == "worse");
    site.page.click("dialog button", "Write")?;
    site.page.until("!pick('dialog') && document.querySelectorAll('.history li').length === 4")?;
    ensure!(site.stored("restore/key")? == "good");
    Ok(())
}

fn a_key_with_markup_and_odd_bytes_is_edited_and_deleted(site: &Site) -> Result<()> {
    let key = ["odd/<img src=x>\"'&#%41\\n\nключ\u{202e}".as_bytes(), b"\xff\0"].concat();
    let (old, new) = ("<script>old</script>", "</textarea><u>\"new\"</u>\n鍵");
    let neighbour = &key[..key.len() - 1];
    site.node.put(&key, old)?;
    site.open("keys?prefix=odd/")?;
    site.page.click(".row a", "<img src=x>")?;
    site.page.click("a.button", "Edit")?;
    site.node.put(neighbour, "untouched")?;
    site.page.fill("textarea", new)?;
    site.page.click("button", REVIEW)?;
    let is_text = "!document.querySelector(':is(main, dialog) :is(img, script, u)')";
    site.page.until(&format!("pick('dialog .added', '+ </textarea>') && {is_text}"))?;
    site.page.click("dialog button", "Write")?;
    site.page.until(&format!("pick('pre.value')?.textContent === {}", json!(new)))?;
    ensure!(site.node.get(&key)?.as_deref() == Some(new.as_bytes()));
    site.page.click("button", "Delete…")?;
    site.page.until(&format!("pick('dialog .key', 'odd/<img src=x>') && {is_text}"))?;
    site.page.click("dialog button", "Delete")?;
    site.page.until("pick('.notice', 'This key does not exist any more')")?;
    ensure!(site.node.get(&key)?.is_none() && site.node.get(neighbour)?.is_some());
    Ok(())
}

fn a_value_with_windows_line_ends_is_no_draft_before_it_is_edited(site: &Site) -> Result<()> {
    site.node.put("untouched/windows", "a\r\nb\r\n")?;
    site.open("keys?key=untouched/windows&edit=1")?;
    site.page.until("pick('textarea')")?;
    let may_leave = "return dispatchEvent(new Event('beforeunload', { cancelable: true }))";
    ensure!(site.page.run(may_leave)? == true, "the page has unsaved text");
    Ok(())
}

fn the_page_says_why_a_large_binary_value_cannot_be_edited(site: &Site) -> Result<()> {
    site.node.put("large/binary", vec![0xff; 64 * 1024 + 1])?;
    site.open("keys?key=large/binary")?;
    site.page.until("pick('pre.value') && !pick('#edit')")?;
    ensure!(site.text(".hint")?.contains("only up to 64 KiB"));
    Ok(())
}

fn a_repeated_enter_confirms_nothing(site: &Site) -> Result<()> {
    site.node.put("enter/key", "old")?;
    site.open("keys?key=enter/key&edit=1")?;
    site.page.fill("textarea", "mine")?;
    site.intercept("kv/txn", "window.writes = count; return send();")?;
    let press_again = || {
        site.page.press("Enter")?;
        site.page.press("Enter")?;
        site.page.run("return window.writes ?? 0")
    };
    site.page.click("button", REVIEW)?;
    site.node.put("enter/key", "theirs")?;
    site.enter("dialog button", "Write")?;
    site.page.until("pick('dialog .error', 'Somebody has changed this key')")?;
    ensure!(press_again()? == 1, "Enter has passed over the conflict");
    // The second click of a double click can arrive after the conflict too.
    site.page.run(
        "pick('dialog button', 'Write').dispatchEvent(new MouseEvent('click', { detail: 2 }))",
    )?;
    ensure!(press_again()? == 1, "a double click has passed over the conflict");
    site.page.press("Escape")?;
    site.page.click("button", "Discard")?;
    site.enter("button", "Delete…")?;
    site.page.until("pick('dialog h2', 'Delete this key?')")?;
    ensure!(press_again()? == 1, "Enter has answered the question");
    site.page.press("Escape")?;
    ensure!(site.stored("enter/key")? == "theirs");

    site.open("cluster")?;
    site.intercept("nodes/set", "window.writes += 1; return send();")?;
    site.enter("td button", "Drain… n2")?;
    site.page.until("pick('dialog h2', 'Drain n2?')")?;
    ensure!(press_again()? == 1, "Enter has drained the node");
    Ok(())
}

fn the_focus_returns_when_a_dialog_closes(site: &Site) -> Result<()> {
    site.open("cluster")?;
    site.enter("td button", "Drain… n3")?;
    site.page.until("pick('dialog')")?;
    // The table is drawn again behind the dialog.
    site.intercept("nodes/list", "window.lists = count; return send();")?;
    site.page.until("window.lists > 1")?;
    site.page.press("Escape")?;
    site.until_focused("td button", "Drain… n3")?;
    // After the change, another button takes the place of this one.
    for (action, next) in [("Drain", "Use again… n3"), ("Use again", "Drain… n3")] {
        site.enter("td button", &format!("{action}… n3"))?;
        site.enter("dialog button", action)?;
        site.until_focused("td button", next)?;
    }

    site.node.put("focus/key", "value")?;
    site.open("keys?key=focus/key")?;
    site.enter("button", "Delete…")?;
    site.page.until("pick('dialog')")?;
    site.page.press("Escape")?;
    site.until_focused("button", "Delete…")?;
    site.enter("button", "Delete…")?;
    site.enter("dialog button", "Delete")?;
    site.page.until("pick('.notice', 'This key does not exist any more')")?;
    site.page.until("document.activeElement.closest('.pane')")
}

fn going_back_closes_a_dialog_which_names_its_store(site: &Site) -> Result<()> {
    for store in ["first", "second"] {
        site.node.call("stores/create", &json!({"name": store}))?;
        site.node.store(store).put("key", format!("of {store}"))?;
        site.open(&format!("keys?store={store}&key=key"))?;
        site.page.until(&format!("text('pre.value') === 'of {store}'"))?;
    }
    site.page.click("button", "Delete…")?;
    site.page.until("pick('dialog h2', 'Delete this key?')")?;
    let question = site.text("dialog")?;
    site.page.run("history.back()")?;
    site.page.until("text('pre.value') === 'of first' && !pick('dialog')")?;
    ensure!(question.contains("In the store second"), "{question}");
    ensure!(site.node.store("second").get("key")?.is_some());
    for label in ["Drain… n2", "Add a node"] {
        site.open("cluster")?;
        site.page.click("button", label)?;
        site.page.until("pick('dialog table')")?;
        site.page.run("history.back()")?;
        site.page.until("text('pre.value') === 'of first' && !pick('dialog')")?;
    }
    Ok(())
}

fn the_draft_of_a_new_key_keeps_its_name(site: &Site) -> Result<()> {
    site.open("keys?prefix=named/&edit=1")?;
    // A name without a value is a draft too.
    for value in ["", "unsaved"] {
        site.page.fill(".name input", "named/mine")?;
        site.page.fill("textarea", value)?;
        site.page.click("#views a", "Now")?;
        site.page.until("pick('.headline')")?;
        site.page.run("history.back()")?;
        site.page.until(&format!(
            "pick('.name input')?.value === 'named/mine' && pick('textarea').value === '{value}'"
        ))?;
    }
    site.page.click("button", "Discard")?;
    site.page.until("!pick('textarea')")?;
    site.page.click("a", "New key")?;
    site.page.until("pick('.name input')?.value === 'named/'")
}

//! Tests the view "Keys", which finds keys and shows their values in all formats.

use std::ops::Range;

use anyhow::{Result, ensure};
use serde_json::json;
use xtask::command;
use xtask::gateway::encoded as base64;

use crate::console::site::{Site, checks, encoded};

/// Number of hidden rows that the list keeps in the DOM above the visible rows.
const MARGIN: u32 = 8;

/// Keys with unusual characters, each with the text that the page shows for it.
const STRANGE: [(&str, &str); 7] = [
    ("<img src=x onerror=alert(1)>", "<img src=x onerror=alert(1)>"),
    ("</a><script>alert(1)</script>", "</a><script>alert(1)</script>"),
    ("\"quotes\" and 'quotes' & `more`", "\"quotes\" and 'quotes' & `more`"),
    ("two\nlines\tand a tab", "two\\nlines\\tand a tab"),
    ("back\\slash ${1+1} %41", "back\\\\slash ${1+1} %41"),
    ("ключ 鍵 مفتاح 🔑", "ключ 鍵 مفتاح 🔑"),
    ("right\u{202e}tfel", "right\\u{202e}tfel"),
];

#[test]
fn keys_are_found_and_shown() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.check_all(checks![
        keys_and_values_are_text_and_never_markup,
        bytes_that_are_no_text_are_readable,
        folders_show_what_they_contain,
        the_keyboard_keeps_its_place_after_enter,
        values_have_a_suitable_format,
        the_history_shows_what_each_revision_changed,
        lists_follow_the_changes_of_other_clients,
        a_link_to_something_that_is_gone_leads_on,
    ])
}

#[test]
fn many_keys_and_large_values_are_shown() -> Result<()> {
    let Some(site) = Site::own(3)? else { return Ok(()) };
    site.check_all(checks![a_hundred_thousand_keys_scroll, values_of_a_megabyte_are_complete])
}

fn keys_and_values_are_text_and_never_markup(site: &Site) -> Result<()> {
    for (key, _) in STRANGE {
        site.node.put(format!("strange/{key}"), format!("<b>value</b> of {key}"))?;
    }
    site.open("keys?prefix=strange/&flat=1")?;
    for (key, shown) in STRANGE {
        site.page.click(".row a", shown)?;
        let heading = json!(format!("strange/{shown}"));
        site.page.until(&format!("text('h2.key') === {heading}"))?;
        let value = json!(format!("<b>value</b> of {key}"));
        site.page.until(&format!("pick('pre.value')?.textContent === {value}"))?;
        // The address of the page contains the key, so a reload shows the same view.
        site.page.run("location.reload()")?;
        site.page.until(&format!("text('h2.key') === {heading}"))?;
        let markup =
            site.page.run("return document.querySelectorAll('main :is(img, script, b)').length")?;
        ensure!(markup == 0, "the page contains markup of {key:?}");
    }
    Ok(())
}

fn bytes_that_are_no_text_are_readable(site: &Site) -> Result<()> {
    site.node.put(b"bytes/\xff\x00", b"\x00\x01binary\xfe")?;
    site.open("keys?prefix=bytes/")?;
    site.page.click(".row a", r"\xff\u{0}")?;
    site.page.until("text('pre.value')?.startsWith('000000  00 01 62 69 6e 61 72 79  fe')")
}

/// Writes numbered keys in one transaction. Each key consists of `prefix` and a number.
fn put_numbered(site: &Site, prefix: &str, numbers: Range<u32>) -> Result<()> {
    let put = |number| json!({"request_put": {"key": base64(format!("{prefix}{number:06}"))}});
    site.node.call("kv/txn", &json!({"success": numbers.map(put).collect::<Vec<_>>()})).map(drop)
}

/// Scrolls down from row `from`, three rows at a time. Checks that each step creates only three new
/// rows, and that the DOM holds only about one screen of rows.
fn check_scrolling(site: &Site, from: u32) -> Result<()> {
    let counts = site.page.run(&format!(
        "const list = pick('.rows'); const height = pick('.row').offsetHeight; const go = async \
         (row) => {{ list.scrollTop = row * height; const first = () => \
         Math.min(...[...list.querySelectorAll('.row')].map( (shown) => shown.dataset.index)); \
         while (first() !== row - {MARGIN}) await new Promise(requestAnimationFrame); }}; await \
         go({from}); let [created, most, steps] = [0, 0, new Set()]; const count = (changes) => \
         changes.forEach((of) => {{ created += of.addedNodes.length; }}); const observer = new \
         MutationObserver(count); observer.observe(list, {{ childList: true, subtree: true }}); \
         for (let step = 1; step <= 20; step += 1) {{ await go({from} + 3 * step); \
         count(observer.takeRecords()); steps.add(created); created = 0; most = Math.max(most, \
         list.querySelectorAll('.row').length); }} observer.disconnect(); return {{ created: \
         [...steps], most }};"
    ))?;
    ensure!(counts["created"] == json!([3]) && counts["most"].as_u64() < Some(50), "{counts}");
    Ok(())
}

#[test]
fn scrolling_continues_after_a_compaction() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    put_numbered(&site, "", 0..2_500)?;
    site.open("keys")?;
    site.page.until("text('.count') === '2,500 keys'")?;
    let changed = site.node.call("kv/put", &json!({"key": base64("002499"), "value": "AA=="}))?;
    site.node.call("kv/compaction", &json!({"revision": changed["header"]["revision"]}))?;
    site.page.run("pick('.row a', '000000').focus()")?;
    site.page.press("End")?;
    site.page.until("document.activeElement.innerText === '002499' || pick('.notice')")?;
    let copied = site.copy(".list")?;
    ensure!(copied.starts_with("Key\tSize\n000000\t0 B\n") && copied.ends_with("\n002499\t1 B"));
    ensure!(copied.lines().count() == 2_501);
    site.check()
}

#[test]
fn no_copied_cell_is_a_formula() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    for key in ["\"=1\"", "+A1", "-1", "-1+A1", "=1+1", "@A1", "a=1"] {
        site.node.put(key, "")?;
    }
    site.open("keys")?;
    site.page.until("pick('.row a', 'a=1')")?;
    let copied = site.copy(".list")?;
    let cells = Vec::from_iter(copied.lines().filter_map(|line| line.split('\t').next()));
    let expected = ["Key", "'\"=1\"", "'+A1", "-1", "'-1+A1", "'=1+1", "'@A1", "a=1"];
    ensure!(cells == expected, "{copied}");
    site.check()
}

fn a_hundred_thousand_keys_scroll(site: &Site) -> Result<()> {
    for part in 0..10 {
        put_numbered(site, "many/", part * 10_000..(part + 1) * 10_000)?;
    }
    site.open("now")?;
    site.page.until("pick('.headline')")?;
    // Count only successful answers, because the console retries a failed request. The shorter
    // requests keep the visible rows current.
    site.intercept(
        "console/keys",
        "const answer = await send(); const isPage = JSON.parse(request.body).limit === 1000; \
         window.pages = (window.pages ?? 0) + (answer.ok && isPage); return answer;",
    )?;
    site.open("keys?prefix=many/")?;
    site.page.until("text('.count') === '100,000 keys'")?;
    let pages = || site.page.run("return window.pages");
    // The console loads keys in pages of 1,000. These scroll steps need only the first page.
    check_scrolling(site, 100)?;
    ensure!(pages()? == 1);
    site.page.run("pick('.row a').focus()")?;
    site.page.press("End")?;
    // Wait in steps of ten pages of keys. On a busy machine, a single wait for all pages could time
    // out.
    for loaded in (10..=100).step_by(10) {
        site.page.until(&format!("window.pages >= {loaded}"))?;
    }
    site.page.until("document.activeElement.innerText === '099999'")?;
    // All keys are loaded now. Scrolling must take no more work than before.
    check_scrolling(site, 70_000)?;
    ensure!(pages()? == 100, "each page is loaded once");
    site.page.run("document.querySelector('.rows').scrollTop = 50_000 * 34")?;
    site.page.until("pick('.row a', '050003')")?;
    site.page.click(".row a", "050003")?;
    site.page
        .until("text('h2.key') === 'many/050003' && pick('.row a[aria-current]', '050003')")?;
    // The middle of a long list is live too, and needs no further page.
    site.node.put("many/050003-new", "")?;
    site.page.until("pick('.row a', '050003-new') && text('.count') === '100,001 keys'")?;
    ensure!(pages()? == 100);
    Ok(())
}

fn folders_show_what_they_contain(site: &Site) -> Result<()> {
    for key in ["pods/a/1", "pods/a/2", "pods/b/1", "pods/single"] {
        site.node.put(format!("tree/{key}"), "")?;
    }
    site.open("keys?prefix=tree/")?;
    site.page.until("text('.row.folder')?.replace(/\\s+/g, ' ') === 'pods/ 4 keys'")?;
    // Use only the keyboard: `/` focuses the search field, and the arrow keys move to the rows.
    site.page.press("/")?;
    site.page.until("document.activeElement === pick('input[type=search]')")?;
    site.page.press("ArrowDown")?;
    site.page.press("Enter")?;
    site.page.until("pick('.row a', 'a/') && pick('.row a', 'b/') && pick('.row a', 'single')")?;
    site.page.click("label", "Folders")?;
    site.page
        .until("pick('.row a', 'a/1') && pick('.row a', 'a/2') && pick('.row a', 'single')")?;
    site.page.fill("input[type=search]", "tree/pods/s")?;
    site.page.until("text('.count') === '1 key' && pick('.row a', 'ingle')")
}

fn the_keyboard_keeps_its_place_after_enter(site: &Site) -> Result<()> {
    for key in ["a/x/1", "a/y/2", "a/y/3"] {
        site.node.put(format!("arrows/{key}"), "")?;
    }
    site.open("keys?prefix=arrows/")?;
    site.enter(".row a", "a/")?;
    site.until_focused(".row a", "x/")?;
    site.page.press("ArrowDown")?;
    site.page.press("Enter")?;
    site.until_focused(".row a", "2")?;
    site.page.press("Enter")?;
    site.page.until("text('h2.key') === 'arrows/a/y/2'")?;
    site.page.press("ArrowDown")?;
    site.until_focused(".row a", "3")?;
    for (view, tab) in [("held", "Watches"), ("now", "n2")] {
        site.open(view)?;
        site.enter(".tabs a", tab)?;
        site.until_focused(".tabs a[aria-current]", tab)?;
    }
    Ok(())
}

fn values_have_a_suitable_format(site: &Site) -> Result<()> {
    // Numbers in JSON values keep all their digits.
    site.node.put("format/json", r#"{"id":12345678901234567890,"tags":["a",{}]}"#)?;
    site.open("keys?key=format/json")?;
    let formatted = "{\n  \"id\": 12345678901234567890,\n  \"tags\": [\n    \"a\",\n    {}\n  ]\n}";
    site.page.until(&format!("pick('pre.value')?.textContent === {}", json!(formatted)))?;
    site.page.click(".tabs a", "Text")?;
    site.page.until("text('pre.value')?.startsWith('{\"id\":1234')")?;
    site.page.click(".tabs a", "Hex")?;
    site.page.until("text('pre.value')?.startsWith('000000  7b 22 69 64')")?;
    ensure!(
        site.page.run("return location.hash")? == "#/keys?key=format/json&prefix=format/&as=hex"
    );

    site.node.put("format/kubernetes", pod())?;
    site.open("keys?key=format/kubernetes")?;
    for line in [
        "apiVersion: v1",
        "kind: Pod",
        "  name: \"web-0\"",
        "  namespace: \"shop\"",
        "  1: \"registry.example/web:7\"",
    ] {
        site.page.until(&format!("text('pre.value')?.includes({})", json!(format!("{line}\n"))))?;
    }
    let shown = site.text("pre.value")?;
    let get = "\"$CONCLAVE\" get format/kubernetes --print-value-only";
    let on_terminal = command::output(&mut site.shell(&format!("script -qec '{get}' /dev/null"))?)?;
    ensure!(on_terminal.replace("\r\n", "\n").trim() == shown, "{on_terminal}");
    ensure!(site.shell(get)?.output()?.stdout == [pod(), b"\n".to_vec()].concat());
    // A damaged object is shown as bytes.
    site.node.put("format/kubernetes", &pod()[..20])?;
    site.open("keys?key=format/kubernetes&as=changes")?;
    site.page.until("text('.changes p')?.endsWith('compared as hexadecimal bytes.')")?;
    Ok(())
}

/// Encodes `bytes` as a field of a protobuf message.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let length = u8::try_from(bytes.len()).expect("a short field");
    assert!(length < 128, "a length of one byte");
    [&[number << 3 | 2, length], bytes].concat()
}

/// A pod as Kubernetes stores it.
fn pod() -> Vec<u8> {
    let metadata = [field(1, b"web-0"), field(3, b"shop")].concat();
    let spec = [field(1, b"registry.example/web:7"), field(2, b"web")].concat();
    let object = [field(1, &metadata), field(2, &spec)].concat();
    let kind = [field(1, b"v1"), field(2, b"Pod")].concat();
    [b"k8s\0".to_vec(), field(1, &kind), field(2, &object)].concat()
}

fn values_of_a_megabyte_are_complete(site: &Site) -> Result<()> {
    let line = "x".repeat(1 << 20);
    let lines: String = (0..70_000).map(|number| format!("line {number:09}\n")).collect();
    for (key, value) in [("line", &line), ("lines", &lines)] {
        site.node.put(format!("large/{key}"), value)?;
        site.open(&format!("keys?key=large/{key}"))?;
        site.page.until(&format!("text('h2.key') === 'large/{key}' && pick('pre.value')"))?;
        let shown = site.page.run("return pick('pre.value').textContent")?;
        ensure!(shown == **value, "the page does not show the whole value of {key}");
    }
    // Two long lines differ in one place. The page shows only that place, not the whole lines.
    site.node.put("large/line", format!("{line}!"))?;
    site.open(&format!("keys?key={}&as=changes", encoded("large/line")))?;
    site.page.until("text('.change.added mark') === '!'")?;
    ensure!(site.text(".changes pre")?.len() < 1000);
    Ok(())
}

fn the_history_shows_what_each_revision_changed(site: &Site) -> Result<()> {
    site.node.put("history/key", r#"{"limit": 1, "zone": "a"}"#)?;
    site.node.put("history/key", r#"{"limit": 2, "zone": "a"}"#)?;
    site.node.delete("history/key")?;
    site.node.put("history/key", r#"{"limit": 3, "zone": "b"}"#)?;
    site.open("keys?key=history/key")?;
    site.page.until("document.querySelectorAll('.history li').length === 4")?;
    ensure!(site.text(".history li:nth-child(2)")?.contains("✕ deleted"));
    site.page.click(".history li:nth-child(3) a", "")?;
    site.page.until("pick('.notice', '▲ This is an old value')")?;
    site.page.click(".tabs a", "Changes")?;
    site.page.until("text('.change.removed')?.includes('\"limit\": 1,')")?;
    ensure!(site.text(".change.added")?.starts_with("+ "), "the signs are text");
    ensure!(site.text(".change.added mark")? == "2");
    // Any two revisions can be compared.
    site.page.run(
        "const select = pick('#against'); select.selectedIndex = 0; select.dispatchEvent(new \
         Event('change'))",
    )?;
    site.page.until("text('.change.removed')?.includes('\"limit\": 3,')")
}

#[test]
fn each_revision_of_a_long_history_is_compared_with_the_one_before_it() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    // Each value equals its revision. The page loads only the newest 50 changes, revisions 12 to
    // 61.
    for revision in 2..=61 {
        site.node.put("key", revision.to_string())?;
    }
    let compared = |revision: u32| {
        site.open(&format!("keys?key=key&as=changes&revision={revision}"))?;
        site.page.until(&format!("text('.change.added') === '+ {revision}'"))?;
        site.page.run("return [text('.change.removed') ?? null, pick('#against')?.value ?? null]")
    };
    for revision in [61, 13, 12, 11, 3] {
        let (shown, before) = (compared(revision)?, (revision - 1).to_string());
        ensure!(shown == json!([format!("- {before}"), before]), "{revision}: {shown}");
    }
    ensure!(compared(2)? == json!([null, null]));
    ensure!(site.text(".content .empty")? == "The key did not exist before.");
    let copied = site.copy(".history")?;
    ensure!(copied.starts_with("Revision\tValue\tTime\n61\t2 B\t"), "{copied}");
    ensure!(copied.lines().count() == 52 && copied.ends_with("has not loaded"), "{copied}");

    // A compaction at revision 62 keeps revision 61, because revision 61 still holds the key's
    // current value.
    site.node.put("other", "")?;
    site.node.call("kv/compaction", &json!({"revision": "62"}))?;
    site.node.put("key", "63")?;
    ensure!(compared(63)? == json!(["- 61", "61"]));
    ensure!(compared(61)? == json!([null, null]));
    ensure!(site.text(".content .empty")?.starts_with("Older values have been removed"));
    site.check()
}

fn lists_follow_the_changes_of_other_clients(site: &Site) -> Result<()> {
    for key in ["live/b", "live/c", "live/d"] {
        site.node.put(key, "1")?;
    }
    site.open("keys?prefix=live/")?;
    site.page.until("text('.count') === '3 keys' && pick('.row a', 'b')")?;
    site.page.run("pick('.row a', 'b').focus()")?;
    for key in ["live/a", "live/c", "live/folder/key"] {
        site.node.put(key, "2")?;
    }
    site.node.delete("live/d")?;
    site.node.call("stores/create", &json!({"name": "newcomer"}))?;
    site.page.until("pick('.row a', 'a') && pick('.row a', 'folder/') && !pick('.row a', 'd')")?;
    site.page.until("text('.count') === '4 keys in 1 folder'")?;
    // The new value of `c` has the same size, so only the mark shows the change.
    site.page.until("pick('.row.changed a', 'c') && !pick('.row.changed a', 'b')")?;
    site.until_focused(".row a", "b")?;
    site.page.until("document.querySelector('#store select').textContent.includes('newcomer')")
}

fn a_link_to_something_that_is_gone_leads_on(site: &Site) -> Result<()> {
    let put = |value: &str| -> Result<String> {
        let request = json!({"key": base64("gone"), "value": base64(value)});
        let answer = site.node.call("kv/put", &request)?;
        Ok(answer["header"]["revision"].as_str().unwrap_or_default().to_owned())
    };
    let old = put("old")?;
    site.node.call("kv/compaction", &json!({"revision": put("present")?}))?;
    for (query, reason) in [
        (format!("revision={old}"), format!("A compaction has removed revision {old}.")),
        (format!("as=changes&against={old}"), format!("A compaction has removed revision {old}.")),
        ("revision=999999999".to_owned(), "The store has no revision 999999999.".to_owned()),
        ("revision=x".to_owned(), "The store has no revision x.".to_owned()),
        ("revision=1".to_owned(), "A compaction has removed revision 1.".to_owned()),
    ] {
        site.open(&format!("keys?key=gone&{query}"))?;
        site.page.until(&format!("text('.pane .notice')?.includes('{reason}')"))?;
        site.page.click(".notice a", "Show the current state")?;
        site.page.until("text('pre.value') === 'present' && !pick('.notice')")?;
    }
    site.open("now?member=7")?;
    site.page.click(".notice a", "Open the view")?;
    site.page.until("pick('.headline') && !location.hash.includes('member')")
}

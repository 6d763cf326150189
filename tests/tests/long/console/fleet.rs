//! Tests the view of all stores.

use anyhow::Result;
use serde_json::json;

use crate::console::site::Site;

#[test]
fn the_console_opens_on_all_stores_and_finds_the_cause_of_trouble() -> Result<()> {
    let Some(site) = Site::own(1)? else { return Ok(()) };
    site.node.call("stores/create", &json!({"name": "wrong"}))?;
    let alarm = json!({"action": "ACTIVATE", "alarm": "CORRUPT"});
    site.node.store("wrong").call("maintenance/alarm", &alarm)?;
    site.open("")?;
    let first = |name: &str| site.page.until(&format!("text('tbody td a') === '{name}'"));
    first("wrong")?;
    site.page.until("text('.problems')?.includes('wrong: The alarm CORRUPT')")?;
    site.intercept(
        "console/fleet",
        "const fleet = await (await send()).json(); for (let i = 0; i < 1000; i += 1) \
         fleet.stores.push({ name: 't' + i, health: 'well', work: i === 7 ? 90 : 0, \
         memory_bytes: String(i * 1e6) }); fleet.problems[0].cause = '<i>'; return \
         Response.json(fleet);",
    )?;
    site.page.until("text('.headline p').includes('Most work: t7.')")?;
    site.page.until("text('.problems').includes('<i>')")?;
    site.page.click("th button", "Memory")?;
    first("t999")?;
    site.page.fill("input[type=search]", "T12")?;
    first("t129")?;
    site.page.click("th button", "Memory")?;
    first("t12")?;
    site.page.until("location.hash === '#/fleet?sort=memory&reverse=1&search=T12'")?;
    site.page.fill("input[type=search]", "t1")?;
    site.page.click("button", "Show all 111 stores")?;
    site.page.until("document.querySelectorAll('tbody tr').length === 111")?;
    site.check()
}

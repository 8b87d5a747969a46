//! The web page of `docs/tutorial.md`. The tests of clients run its Python code.

use super::chromium::Browser;
use crate::daemons::{Cluster, Shape, until};

#[test]
fn the_page_shows_earlier_and_later_goals() {
    let cluster = Cluster::start(&Shape::one().set("http", "anonymous", true).set("http", "origins", "['*']"));
    let tutorial = include_str!("../../../../docs/tutorial.md");
    let page = tutorial.split("```html\n").nth(1).and_then(|block| block.split("```").next()).unwrap();
    let file = cluster.folder().join("index.html");
    std::fs::write(&file, page.replace("127.0.0.1:7721", &cluster.http(1))).unwrap();
    let mut client = cluster.connect(1);
    client.ask(&["HINCRBY", "match:2", "home", "3"]);
    let Some(mut browser) = Browser::open(&format!("file://{}", file.display())) else { return };
    until("the snapshot", || (browser.texts("#board") == ["match:2 3-0"]).then_some(()));
    client.ask(&["REQUEST.RUN", "match:1", "ID", "goal-31", "DO", "HINCRBY", "match:1", "away", "1"]);
    until("the late goal", || (browser.texts("#board") == ["match:1 0-1\nmatch:2 3-0"]).then_some(()));
}

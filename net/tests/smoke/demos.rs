//! Every demo passes its own check.

use nix::sys::signal::Signal;

use super::needs::{recording, skip};
use super::running::{Ended, Running, json_lines, quorate};

/// Runs a demo that must pass and print all `parts`; returns its output.
#[track_caller]
fn demo(line: &str, more: &[&str], parts: &[&str]) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let Ended { code, output, errors } = quorate(&[&["demo"], &words[..], more, &["--port-base", "any"]].concat());
    assert_eq!(code, Some(0), "{output}{errors}");
    parts.iter().chain(&["PASSED"]).for_each(|part| assert!(output.contains(part), "no {part:?} in: {output}"));
    output
}

/// The daemon is built like the tests, unless `QUORATE_DAEMON` names an optimised one.
fn is_development_build() -> bool {
    cfg!(debug_assertions) && std::env::var_os("QUORATE_DAEMON").is_none()
}

#[test]
fn the_trading_demo_passes_its_own_check() {
    for (io, cpus) in [("auto", "1"), ("mio", "2")] {
        let cluster = ["--port-base", "any", "--io", io, "--cpus", cpus];
        let ended =
            quorate(&[&["demo", "trading", "--seconds", "1", "--speed", "10x", "--seed", "7"], &cluster[..]].concat());
        assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
        assert!(ended.output.contains("ok     5,000 of 5,000 rows acknowledged by a quorum"), "{}", ended.output);
        for node in 1..=3 {
            let line = format!("ok     node {node}: 5,009 of 5,009 keys hold the last acknowledged value");
            assert!(ended.output.contains(&line), "{}", ended.output);
        }
        assert!(ended.output.contains("digests of 64 of 64 groups equal on all nodes"), "{}", ended.output);
        let refused = "ok     engine-a resumes and writes with its stale token: FENCED ";
        assert!(ended.output.contains(refused), "{}", ended.output);
        assert!(ended.output.contains("PASSED: every one of 5,000 rows"), "{}", ended.output);
        assert!(!ended.output.contains('\x1b'), "control codes outside of a terminal: {:?}", ended.output);
        assert_eq!(ended.output.contains("build      development"), is_development_build(), "{}", ended.output);
        assert_eq!(ended.output.contains("transport  mio"), io == "mio", "{}", ended.output);
    }
}

#[test]
fn the_check_of_the_trading_demo_finds_a_damaged_replica() {
    let ended = quorate(&["demo", "trading", "--seconds", "1", "--seed", "7", "--corrupt", "--port-base", "any"]);
    assert_eq!((ended.code, ended.errors.as_str()), (Some(1), ""), "{}", ended.output);
    let verdict = ended.output.lines().last().expect("a verdict");
    assert!(verdict.starts_with("FAILED: node 3, group "), "{verdict}");
    assert!(verdict.contains(", key px:ADAUSDT: holds "), "{verdict}");
    // The default speed depends on the build.
    let keys = if is_development_build() { "509" } else { "5,009" };
    assert!(ended.output.contains(&format!("ok     node 2: {keys} of {keys} keys")), "{}", ended.output);
    assert!(ended.output.contains("digests of 63 of 64 groups equal"), "{}", ended.output);
}

#[test]
fn the_trading_demo_plays_the_recording() {
    let Some(file) = recording("crypto_ticks_binance/spot_btcusdt_bookticker.csv") else { return };
    let file = file.display().to_string();
    let ended = quorate(&["demo", "trading", "--file", &file, "--speed", "max", "--json", "--port-base", "any"]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let lines = json_lines(&ended.output);
    let (verdict, summary) = (&lines[lines.len() - 1], &lines[lines.len() - 2]);
    assert_eq!((&verdict["passed"], &verdict["rows_acknowledged"]), (&true.into(), &28_040.into()));
    assert_eq!(
        (&verdict["keys"], &verdict["groups_equal"]),
        (&28_042.into(), &64.into()),
        "ticks, px:BTCUSDT and quote:ACME"
    );
    assert_eq!((&summary["writes"], &summary["errors"], &summary["unknown"]), (&56_080.into(), &0.into(), &0.into()));
}

#[test]
fn the_clinic_demo_works_with_two_nodes_down_and_is_refused_with_three() {
    let parts = ["2 down: 30 records", "1 link cut: 31 records", "152 reads, 0 wrong; 2 of 2 requests refused"];
    demo("clinic --patients 30 --seed 7", &[], &parts);
}

#[test]
fn the_scores_demo_counts_every_update_once() {
    // Five matches, in which the two teams take turns, and every 23rd shot is a goal.
    let shot = |n: u32| format!("{},1H,{n},{},Shot,{}\n", n % 5, n % 10, if n % 23 == 22 { "101" } else { "" });
    let (file, rows) = (tempfile::NamedTempFile::new().unwrap(), (0..500).map(shot).collect::<String>());
    std::fs::write(&file, format!("match_id,period,event_sec,team_id,event_name,tags\n{rows}")).unwrap();
    demo("scores --file", &[file.path().to_str().unwrap()], &["every update was sent twice; each counted once"]);
}

#[test]
fn the_factory_demo_shuts_the_machine_down_by_its_rule() {
    demo("factory --seed 7", &[], &["shutdown (call the operator)"]);
    let ended = quorate(&["demo", "factory", "--safe", "101", "--port-base", "any"]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
}

#[test]
fn the_exchange_demo_delivers_every_fill_across_a_failover() {
    demo("exchange --orders 400 --seed 7", &[], &["which led the book", "resumes after fill 100"]);
}

#[test]
fn the_insurer_demo_raises_every_premium_once() {
    demo("insurer --policies 200 --seed 7", &[], &["tries to write a policy: OPLEASEHELD", "200 policies, 0 wrong"]);
}

#[test]
fn the_settlement_demo_settles_each_trade_according_to_its_confirmations() {
    demo("settlement --trades 100 --seed 7", &[], &["discrepancy"]);
}

#[test]
fn the_shop_demo_gets_the_right_total_only_with_the_buffer() {
    let parts = ["$100.00  wrong by $20.00", "reason watermark, and released at position 2"];
    let output = demo("shop --sales 600 --seed 7", &[], &parts);
    assert_eq!(output.matches("wrong by").count(), 2, "{output}");
}

#[test]
fn the_shop_demo_prices_every_tenth_sale_of_the_recorded_week() {
    let Some(week) = recording("promotions_completejourney/transactions_2017-05-01_to_05-07.csv") else { return };
    let (folder, rows) = (tempfile::tempdir().unwrap(), std::fs::read_to_string(week).unwrap());
    let sample: String = rows.split_inclusive('\n').step_by(10).collect();
    std::fs::write(folder.path().join("transactions.csv"), sample).unwrap();
    demo("shop --file", &[folder.path().to_str().unwrap()], &["3119 orders"]);
}

#[test]
fn the_bank_demo_grows_to_five_nodes_without_an_error() {
    demo("bank --accounts 4000", &[], &["hash modulo node count"]);
}

#[test]
fn the_telecom_demo_splits_the_urban_shard_without_an_error() {
    let output = demo("telecom", &[], &[]);
    if output.contains("this machine is too busy") {
        return skip("the machine is too busy for the balancer's split");
    }
    assert!(output.contains("the balancer splits group 0"), "{output}");
}

#[test]
fn the_warehouse_demo_ends_with_90_everywhere() {
    let parts =
        ["node 2: stock 70", "[2,0,0] and [1,1,0] are CONCURRENT", "node 3: stock 90, vector [2,1,0], conflicts 1"];
    demo("warehouse --seed 7", &[], &parts);
}

#[test]
fn an_interrupted_demo_checks_what_was_sent() {
    let mut demo = Running::start(&["demo", "trading", "--seconds", "600", "--port-base", "any"]);
    demo.wait_for("writes/s");
    demo.signal(Signal::SIGINT);
    let ended = demo.end();
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    assert!(ended.output.contains("PASSED: every one of "), "{}", ended.output);
}

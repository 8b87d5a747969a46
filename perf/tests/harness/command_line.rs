//! The output, files and exit codes of the harness.

use std::fs;
use std::path::Path;

use anyhow::Result;
use quorate_perf::process::TempFolder;
use serde_json::Value;

use crate::programs::{harness, json_lines, run, share_machine};

#[test]
fn json_output_holds_result_lines_only() {
    let _machine = share_machine();
    let output = run(&mut harness("--json floor --window 4 --count 500"));
    let lines = json_lines(&output);
    assert_eq!(lines.len(), 1);
    assert_eq!(lines[0]["system"], "floor");
    assert_eq!(lines[0]["mode"], "closed");
    assert_eq!(lines[0]["window"], 4);
    assert_eq!(lines[0]["count"], 500);
    assert_eq!(lines[0]["valid"], true);
    let fingerprint = String::from_utf8_lossy(&output.stderr);
    for part in ["\"cpu\":", "\"kernel\":", "\"commit\":", "\"hiccup\":", "\"command\":", "\"seed\":", "steal"] {
        assert!(fingerprint.contains(part), "{part} is missing: {fingerprint}");
    }
}

#[test]
fn peers_end_with_one_object_of_ratios() {
    let _machine = share_machine();
    let arguments = "--json peers --only floor,quorate-resp --quorate /nowhere --rounds 3 --count 200";
    let lines = json_lines(&run(&mut harness(arguments)));
    // Three rounds, their median, the ratios.
    assert_eq!(lines.len(), 5);
    assert!(lines[3]["note"].as_str().is_some_and(|note| note.starts_with("median of 3 rounds")));
    assert_eq!(lines[3]["count"], 600);
    assert!(lines[4]["ratios"].is_object());
    assert_eq!(lines[4]["rounds"], 3);
    let skipped = lines[4]["skipped"][0].as_str().expect("the missing daemon is named");
    assert!(skipped.starts_with("quorate/resp: no daemon at /nowhere"), "{skipped}");
}

#[test]
fn saved_histograms_become_a_plot() -> Result<()> {
    let _machine = share_machine();
    let folder = TempFolder::new()?;
    // The exit code is not checked, because a busy machine may not sustain the rate.
    let output = harness("floor --rate 2000 --poisson --count 400 --out").arg(folder.path()).output()?;
    let file = |name: &str| folder.path().join(format!("floor-forward-open-poisson-{name}"));
    for name in ["r2000.hgrm", "r2000.json", "uncorrected-r2000.hgrm", "uncorrected-r2000.json"] {
        assert!(file(name).exists(), "{name} is missing: {output:?}");
    }
    let saved: Value = serde_json::from_slice(&fs::read(file("r2000.json"))?)?;
    assert_eq!(saved["result"]["count"], 400);
    assert!(saved["machine"]["commit"].is_string() && saved["machine"]["steal_percent"].is_number());

    let svg = folder.path().join("chart.svg");
    run(harness("plot").arg(folder.path()).arg("--svg").arg(&svg));
    let text = fs::read_to_string(svg)?;
    assert!(text.contains("Poisson arrivals, 2000/s") && text.contains("floor (from send)"));
    Ok(())
}

#[test]
fn the_published_figures_are_those_of_the_committed_results() -> Result<()> {
    let (root, folder) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), TempFolder::new()?);
    run(harness("page").arg(root.join("perf/results.json")).arg(folder.path()));
    for file in fs::read_dir(folder.path())? {
        let name = file?.file_name().to_string_lossy().into_owned();
        let is_current = fs::read(root.join("docs").join(&name))? == fs::read(folder.path().join(&name))?;
        assert!(is_current, "docs/{name} is out of date; run quorate-perf page perf/results.json docs");
    }
    let (page, readme) =
        (fs::read_to_string(root.join("docs/performance.md"))?, fs::read_to_string(root.join("README.md"))?);
    let headlines: Vec<_> = page.lines().filter(|line| line.starts_with("- ")).collect();
    assert!(
        !headlines.is_empty() && headlines.iter().all(|line| readme.contains(line)),
        "README.md must have {headlines:#?}"
    );
    Ok(())
}

#[test]
fn record_has_valid_command_lines_and_continues_after_a_failure() -> Result<()> {
    let (_machine, folder) = (share_machine(), TempFolder::new()?);
    fs::write(folder.path().join("arrivals.csv"), "0\n1000\n2000\n")?;
    let mut command = harness(
        "record results.json --machine m --baseline-name b --replay arrivals.csv --replay-credit c --rounds 1 \
         --seconds 0.01 --quorate /bin/false --baseline /bin/false --valkey /bin/false",
    );
    let output = command.current_dir(folder.path()).output()?;
    // A usage error would exit with 2. Only the orders need neither program.
    let count = |text| String::from_utf8_lossy(&output.stderr).matches(text).count();
    assert_eq!((output.status.code(), count("running "), count("exit status: 2")), (Some(1), 10, 0), "{output:?}");
    // They may fail too, as 10 ms can pass without a request.
    let has_orders = fs::read_to_string(folder.path().join("results.partial"))?.contains("\"orders\":");
    assert_eq!(count("has failed: exit status: 1\n"), 10 - usize::from(has_orders), "{output:?}");
    assert_eq!(["results.json", "results.partial"].map(|name| folder.path().join(name).exists()), [false, true]);
    Ok(())
}

#[test]
fn single_entries_need_only_their_own_flags_and_a_failure_keeps_the_file() -> Result<()> {
    let (_machine, folder) = (share_machine(), TempFolder::new()?);
    let (path, old) = (folder.path().join("results.json"), "{\"day\":1,\"recommended\":2}\n");
    fs::write(&path, old)?;
    let mut command = harness(
        "record results.json --only recommended --machine m --rounds 1 --quorate /bin/false --valkey /bin/false",
    );
    let output = command.current_dir(folder.path()).output()?;
    let count = |text| String::from_utf8_lossy(&output.stderr).matches(text).count();
    assert_eq!(
        (output.status.code(), count("running "), count("has failed: exit status: 1\n")),
        (Some(1), 1, 1),
        "{output:?}"
    );
    assert_eq!(fs::read_to_string(path)?, old);
    Ok(())
}

#[test]
fn usage_errors_exit_with_2_and_failures_with_1_and_a_remedy() -> Result<()> {
    for (arguments, code, remedy) in [
        ("floor --window 0", 2, ""),
        ("floor --window 4 --rate 100", 2, ""),
        ("floor --poisson", 2, ""),
        ("quorum --protocol carrier-pigeon", 2, ""),
        ("faults", 2, ""),
        ("faults --rounds 1 --far 3", 2, ""),
        ("network --rtt 251", 2, ""),
        ("faults --rounds 1 --minutes 1", 2, ""),
        ("core --nodes 3", 2, ""),
        ("core --nodes 49", 2, ""),
        ("core --writes 0", 2, ""),
        ("rejoin --seconds 0", 2, "0.01 to 3600"),
        ("quorum --quorate /nowhere --count 10", 1, "no daemon at /nowhere: build it with cargo build"),
        ("curve --rates 0", 2, ""),
        ("curve --only resp", 2, "--connect"),
        ("latency --machine book", 2, "--input"),
        ("floor-node lead --listen 127.0.0.1:0", 1, "add --follower"),
        ("curve --replay /nowhere", 1, "cannot replay /nowhere"),
        ("curve --replay Cargo.toml", 1, "line 2 does not begin with a whole number"),
        ("page Cargo.toml /nowhere", 1, "not a file that record has written"),
        ("record /nowhere --machine m", 2, "--baseline"),
        ("record Cargo.toml --machine m --only day", 1, "not a file that record has written"),
        ("record /nowhere --machine m --only disturb --quorate /bin/false --valkey /bin/false", 1, "needs --baseline"),
        ("floor --nodes 4", 1, "4 nodes: choose 3 or 5"),
    ] {
        let output = harness(arguments).output()?;
        let has_remedy = String::from_utf8_lossy(&output.stderr).contains(remedy);
        assert!(output.status.code() == Some(code) && has_remedy, "{arguments}: {output:?}");
    }
    Ok(())
}

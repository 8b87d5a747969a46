//! Tests of the manual: the generated reference pages are current, and relative links resolve.
//!
//! These are unit tests because the full command and key registries are private to the crate.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use crate::config::keys::{Fallback, KEYS, Key, PEERS, SECTIONS};
use crate::cpu::commands::CATALOG;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const REGENERATE: &str = "QUORATE_UPDATE_DOCS=1 cargo test --workspace --test unit_server manual";

/// A longer syntax is unreadable in a table.
const SYNTAX_BYTES_MAX: usize = 800;

const COMMANDS_INTRO: &str = "\
# Commands

Every command that a node serves. In `redis-cli`, `HELP command` and `HELP @group` show the same text.
[Redis compatibility](redis-compatibility.md) covers what is missing or different, and [Errors](errors.md) explains the
error codes.
";

const CONFIGURATION_INTRO: &str = "\
# Configuration

Each of these sources overrides the ones before it:

1. Defaults.
2. The TOML file named by `--config` or `QUORATE_CONFIG`.
3. Environment variables of the form `QUORATE_SECTION__KEY`, such as `QUORATE_NODE__POLL=spin`. `QUORATE_PEERS` takes a
   comma-separated list of `ID@HOST:PORT`.
4. Flags. `--set section.key=value` sets any key outside `[[peers]]`.

`quorate config check FILE` validates a file, and `quorate config print --origin` shows where each value comes from.
[Operations](operations.md) has example files.
";

#[test]
fn command_reference_is_current() {
    let mut groups = BTreeMap::<_, BTreeMap<_, _>>::new();
    let shipped = CATALOG.all().filter(|spec| !spec.name.starts_with("example."));
    // A container that cannot be called alone is represented by its subcommands.
    for spec in shipped.filter(|spec| spec.subcommands.is_empty() || spec.accepts(1)) {
        let line = command_row(&spec.syntax().to_string(), spec.summary);
        groups.entry(spec.group.name()).or_default().insert(spec.name, line);
    }
    let mut page = COMMANDS_INTRO.to_owned();
    for (group, rows) in groups {
        page += &format!("\n## @{group}\n\n| Command | Description |\n|---|---|\n");
        page.extend(rows.into_values());
    }
    assert_current("docs/commands.md", &page);
}

#[test]
fn configuration_reference_is_current() {
    let mut page = CONFIGURATION_INTRO.to_owned();
    for &(section, help) in SECTIONS.iter().chain(&[(PEERS, "one table for each other node")]) {
        let title = if section == PEERS { format!("[[{section}]]") } else { format!("[{section}]") };
        let (initial, rest) = help.split_at(1);
        page += &format!("\n## `{title}`\n\n{}{}.\n\n", initial.to_uppercase(), escape(rest));
        page += "| Key | Description | Default | Allowed |\n|---|---|---|---|\n";
        page.extend(KEYS.iter().filter(|key| key.section == section).map(key_row));
    }
    assert_current("docs/configuration.md", &page);
}

#[test]
fn no_command_cites_a_future_release() {
    let numbers = |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u32>>();
    // Redis commands cite Redis's versions, which begin at 1.0.0.
    for spec in CATALOG.all().filter(|spec| spec.since.starts_with("0.")) {
        assert!(numbers(spec.since) <= numbers(crate::version::VERSION), "{} cites {}", spec.name, spec.since);
    }
}

#[test]
fn relative_links_resolve() {
    let docs = fs::read_dir(Path::new(ROOT).join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages = docs.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let mut broken = Vec::new();
    for page in pages.chain([Path::new(ROOT).join("README.md")]) {
        let text = fs::read_to_string(&page).unwrap();
        let failed = relative_links(&text).filter(|link| !resolves(&page, link));
        broken.extend(failed.map(|link| format!("{}: {link}", page.display())));
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn summary_lists_every_page() {
    let docs = Path::new(ROOT).join("docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let names = fs::read_dir(docs).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    for name in names.filter(|name| name.ends_with(".md") && name != "SUMMARY.md") {
        assert!(relative_links(&summary).any(|link| link == name), "docs/SUMMARY.md lacks {name}");
    }
}

#[test]
fn link_check_detects_missing_files_and_headings() {
    let text = "[a](none.md) [b](#quorate) [c](#none) [d](https://example.org)\n```\ncalls[0](x)\n```\n[e](docs)";
    let readme = Path::new(ROOT).join("README.md");
    let checked: Vec<_> = relative_links(text).map(|link| (link, resolves(&readme, link))).collect();
    assert_eq!(checked, [("none.md", false), ("#quorate", true), ("#none", false), ("docs", true)]);
}

fn assert_current(name: &str, body: &str) {
    let path = Path::new(ROOT).join(name);
    let expected = format!("<!-- Generated file. To update: {REGENERATE} -->\n\n{body}");
    if env::var_os("QUORATE_UPDATE_DOCS").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == expected, "{name} is out of date; run {REGENERATE}");
}

fn command_row(syntax: &str, summary: &str) -> String {
    if syntax.len() <= SYNTAX_BYTES_MAX {
        return row(&[&format!("`{syntax}`"), &escape(summary)]);
    }
    let name = syntax.split(['<', '[']).next().unwrap_or(syntax).trim_end();
    row(&[&format!("`{name} ...`"), &format!("{} `HELP {name}` lists its options.", escape(summary))])
}

fn key_row(key: &Key) -> String {
    let default = match key.default {
        Fallback::Text(_) => format!("`{}`", key.default_value().unwrap().to_toml()),
        Fallback::Derived(text) | Fallback::Absent(text) => escape(text),
        Fallback::Required(_) => "required".to_owned(),
    };
    row(&[&format!("`{}`", key.name), &escape(key.help), &default, &escape(&key.kind.expected())])
}

fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Keeps key patterns and placeholders from being rendered as emphasis or HTML.
fn escape(text: &str) -> String {
    text.replace('*', "\\*").replace('<', "\\<")
}

/// Returns the lines outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

fn relative_links(text: &str) -> impl Iterator<Item = &str> {
    let starts = prose(text).flat_map(|line| line.split("](").skip(1));
    starts.filter_map(|rest| Some(rest.split_once(')')?.0)).filter(|link| !link.contains("://"))
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if fragment.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| prose(&text).filter_map(anchor).any(|anchor| anchor == fragment))
}

/// Returns the anchor that Markdown renderers give `line`, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|&letter| letter.is_alphanumeric() || matches!(letter, '-' | '_')).collect())
}

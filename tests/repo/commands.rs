//! Checks that the documented commands can be pasted into zsh or bash, with BSD or GNU tools.
//!
//! `tests/e2e/docs` runs the `sh` blocks in both shells, but only with this machine's tools. The
//! checks here also cover the indented blocks, the notes of the Helm chart and the help texts.

use std::fs;

use raftkv_test_support::harness::{command, stdout_of};
use raftkv_test_support::pages::{pages, root};

/// Programs and options that macOS lacks, or that mean something else there.
const GNU_ONLY: [&str; 12] = [
    "base64 -w",
    "base64 -w0",
    "date --date",
    "date -d",
    "grep -P",
    "nproc",
    "sed -i",
    "sha256sum",
    "shuf",
    "stat -c",
    "tac",
    "timeout",
];

/// The indented blocks of this page are byte maps.
const FORMATS: &str = "docs/design/formats.md";

#[test]
fn commands_in_pages_are_portable() {
    let mut texts = Vec::new();
    let guides = ["crates/log/README.md", "deploy/README.md"].map(str::to_owned);
    for page in pages().into_iter().chain(guides).filter(|page| page != FORMATS) {
        let markdown = fs::read_to_string(root().join(&page)).unwrap();
        texts.extend(shell_blocks(&markdown).into_iter().map(|block| (page.clone(), block)));
    }
    let notes = "deploy/helm/raftkv/templates/NOTES.txt";
    let template = fs::read_to_string(root().join(notes)).unwrap();
    texts.extend(template.lines().filter(|line| line.starts_with("  ")).map(|line| (notes.into(), line.into())));
    assert!(texts.len() > 200, "only {} blocks were found", texts.len());
    assert_portable(&texts);
}

#[test]
fn examples_in_help_texts_are_portable() {
    let help = |name: &str| stdout_of(command(env!("CARGO_BIN_EXE_raftkv")).arg("help").args(name.split_whitespace()));
    let overview = help("");
    let listed = overview.lines().filter_map(|line| line.strip_prefix("  ")).filter(|line| line.contains("  "));
    let names = listed.filter_map(|line| line.split(' ').next());
    let mut texts = Vec::new();
    for name in names.filter(|name| name.starts_with(char::is_lowercase) && *name != "raftkv").chain([""]) {
        let text = help(name);
        let section = text.lines().skip_while(|line| !line.starts_with("Example")).skip(1);
        let section = section.take_while(|line| line.is_empty() || line.starts_with(' '));
        // A description starts with a capital letter, and ends with a colon.
        let is_description = |line: &str| line.trim_start().starts_with(char::is_uppercase) && line.ends_with(':');
        let commands: Vec<_> = section.filter(|line| !is_description(line)).collect();
        for line in &commands {
            assert!(!line.trim_start().contains("  "), "raftkv help {name}: put the description above `{line}`");
        }
        if !commands.is_empty() {
            texts.push((format!("raftkv help {name}"), commands.join("\n")));
        }
    }
    assert!(texts.len() > 20, "only {} commands have examples", texts.len());
    assert_portable(&texts);
}

#[test]
fn configuration_page_has_every_server_flag() {
    let help = stdout_of(command(env!("CARGO_BIN_EXE_raftkv")).args(["help", "serve"]));
    let declarations = help.lines().filter(|line| line.starts_with("      --"));
    let flags = Vec::from_iter(declarations.filter_map(|line| line.trim_start().split([' ', '[']).next()));
    assert!(flags.len() > 50, "only {} flags were found", flags.len());
    let page = fs::read_to_string(root().join("docs/configuration.md")).unwrap();
    let first_cells = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next()));
    let has_row = |flag: &str| first_cells.iter().any(|cell| cell.contains(&format!("`{flag}`")));
    let missing = Vec::from_iter(flags.into_iter().filter(|flag| !has_row(flag)));
    assert!(missing.is_empty(), "docs/configuration.md has no row for {missing:?}");
}

/// Checks pairs of a source and its commands, and reports all mistakes at once.
fn assert_portable(texts: &[(String, String)]) {
    let mut report = String::new();
    for (source, commands) in texts {
        if let Some(mistake) = mistake(commands) {
            report += &format!("{source}: {mistake}\n{commands}\n");
        }
    }
    assert!(report.is_empty(), "{report}");
}

/// Returns the `sh` blocks, and the indented blocks that hold commands.
fn shell_blocks(markdown: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    for (position, part) in markdown.split("\n```").enumerate() {
        let is_fenced = position % 2 == 1;
        if is_fenced {
            blocks.extend(part.strip_prefix("sh\n").map(str::to_owned));
        } else {
            let indented = part.split("\n\n").filter(|paragraph| paragraph.starts_with("    "));
            blocks.extend(indented.filter(|block| is_shell(block)).map(str::to_owned));
        }
    }
    blocks
}

/// Tells commands from YAML, a crontab, output and other languages by the first word.
fn is_shell(block: &str) -> bool {
    let word = block.split_whitespace().next().unwrap_or_default();
    let is_call = word.find('(').is_some_and(|at| at > 0 && !word.contains('='));
    !word.ends_with(':') && !word.starts_with(|c: char| c.is_ascii_digit()) && !is_call
}

/// Returns the first reason why the commands would fail in one of the shells, or on a Mac.
fn mistake(commands: &str) -> Option<String> {
    if commands.trim_start().starts_with("$ ") {
        return Some("`$` is a prompt; put the output in a block of its own".into());
    }
    let commands = without_here_documents(commands);
    let expanded = without_quoted(&commands, &['\'']);
    let unquoted = without_quoted(&commands, &['\'', '"']);
    let words: Vec<_> = unquoted.split(|c: char| c.is_whitespace() || "();|&".contains(c)).collect();
    for word in &words {
        if let Some(reason) = unquoted_mistake(word) {
            return Some(format!("`{word}` {reason}"));
        }
    }
    let spaced = format!(" {} ", words.join(" "));
    if let Some(tool) = GNU_ONLY.iter().find(|tool| spaced.contains(&format!(" {tool} "))) {
        return Some(format!("`{tool}` needs GNU tools"));
    }
    for (before, after) in expanded.match_indices('!').map(|(at, _)| (&expanded[..at], &expanded[at + 1..])) {
        if !before.ends_with('$') && !after.starts_with([' ', '=']) {
            return Some("`!` expands from the history; use single quotes".into());
        }
    }
    for expansion in expanded.split('$').skip(1) {
        let rest = expansion.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
        let name = &expansion[..expansion.len() - rest.len()];
        let has_modifier = rest.strip_prefix(':').is_some_and(|rest| rest.starts_with(char::is_alphabetic));
        if !name.is_empty() && (has_modifier || rest.starts_with('[')) {
            return Some(format!("zsh applies what follows `${name}` to the variable; write `${{{name}}}`"));
        }
        let value = commands.split_once(&format!("{name}=\"")).and_then(|(_, rest)| rest.split('"').next());
        if value.is_some_and(|value| value.contains(' ')) && words.contains(&format!("${name}").as_str()) {
            return Some(format!("zsh does not split `${name}` into words; use an array"));
        }
    }
    None
}

fn unquoted_mistake(word: &str) -> Option<&'static str> {
    let is_test = ["[", "[[", "=", "=="].contains(&word);
    let is_pattern = word.replace("$?", "").contains(['?', '[']) || word.starts_with('=');
    if word.starts_with('#') {
        Some("starts no comment in an interactive zsh; move the comment into the text")
    } else if is_pattern && !is_test {
        Some("is a pattern in zsh; quote it")
    } else if word.starts_with("status=") || word.starts_with("path=") {
        Some("sets a special variable of zsh")
    } else {
        None
    }
}

fn without_here_documents(commands: &str) -> String {
    let mut kept = String::new();
    let mut lines = commands.lines();
    while let Some(line) = lines.next() {
        kept += line;
        kept.push('\n');
        if let Some((_, rest)) = line.split_once("<<").filter(|(_, rest)| !rest.starts_with('<')) {
            let end = rest.split_whitespace().next().unwrap_or_default().trim_matches('\'');
            lines.find(|line| line.trim() == end);
        }
    }
    kept
}

/// Removes the text within the given kinds of quotes.
fn without_quoted(commands: &str, kinds: &[char]) -> String {
    let mut kept = String::new();
    let mut open = None;
    for c in commands.chars() {
        match open {
            Some(quote) if c == quote => open = None,
            Some(quote) if kinds.contains(&quote) => continue,
            None if c == '\'' || c == '"' => open = Some(c),
            _ => {}
        }
        kept.push(c);
    }
    kept
}

#[test]
fn only_unportable_commands_are_reported() {
    let unportable = [
        "cargo run # starts",
        "# on kv1\nls",
        "$ ls",
        "curl kv1/kv?prefix=a",
        "helm --set a[0]=b",
        "echo \"hello!x\"",
        "docker run $image:latest",
        "status=$(ls)",
        "web=\"curl -s\"\n$web kv1",
        "(tac secret)",
        "sed -i 2d secret",
    ];
    for commands in unportable {
        assert!(mistake(commands).is_some(), "{commands}");
    }
    let portable = [
        "curl 'kv1/kv?a=#!b' \"$kv/?c\" --timeout 1s",
        "[ $n = 1 ] || echo $? $! $host:9121",
        "cat >a <<'END'\n#!/bin/sh\nEND",
        "sed -i.bak 2d secret",
    ];
    for commands in portable {
        assert_eq!(mistake(commands), None, "{commands}");
    }
}

//! Finds the commands on a page, and the output that it shows for them.

/// A `sh` block, and the `text` block after it.
pub struct Block {
    /// The numbers of the machines on which the commands run, if the page has machines.
    pub machines: Vec<u32>,
    /// Whether its service cannot be ready before a later block.
    pub waits_for_others: bool,
    /// Whether the reader first stops the servers that run in other terminals.
    pub stops_servers: bool,
    pub commands: String,
    pub output: Option<String>,
}

pub fn blocks(markdown: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut lines = markdown.lines();
    // Whether only empty lines, or the end of a comment, have followed the last `sh` block.
    let mut after_commands = false;
    let mut last_text = "";
    while let Some(line) = lines.next() {
        match line {
            "```sh" => {
                blocks.push(Block {
                    machines: machines(last_text),
                    waits_for_others: last_text.contains("waits for the others"),
                    stops_servers: last_text.starts_with("Stop ") && last_text.contains(" with Ctrl-C"),
                    commands: fenced(&mut lines),
                    output: None,
                });
            }
            "```text" => {
                let text = fenced(&mut lines);
                if after_commands {
                    blocks.last_mut().expect("commands above").output = Some(text);
                }
            }
            "```python" => blocks.extend(save_program(&fenced(&mut lines))),
            // Other tests in `tests/e2e` run these, and `tests/repo` checks the tour.
            "```js" | "```go" | "```rust" | "```toml" => drop(fenced(&mut lines)),
            _ => {
                assert!(!line.starts_with("```"), "a block is `sh`, `text` or a program, not {line}");
                if !line.is_empty() && line != "-->" {
                    after_commands = false;
                    last_text = line;
                }
                continue;
            }
        }
        after_commands = line == "```sh";
    }
    blocks
}

/// Returns the machines in a line that ends like "On `kv1` and `kv2`:", or else `kv1`.
fn machines(line: &str) -> Vec<u32> {
    match line.rsplit_once("On `kv") {
        Some((_, names)) => names.chars().filter_map(|c| c.to_digit(10)).collect(),
        None => vec![1],
    }
}

/// Returns a block that saves a Python program, if its first line names a file.
fn save_program(program: &str) -> Option<Block> {
    let name = program.lines().next()?.strip_prefix("# ")?.strip_suffix(".py")?;
    Some(Block {
        machines: vec![1],
        waits_for_others: false,
        stops_servers: false,
        commands: format!("cat >'{name}.py' <<'END'\n{program}END\n"),
        output: None,
    })
}

fn fenced<'a>(lines: &mut impl Iterator<Item = &'a str>) -> String {
    lines.take_while(|line| *line != "```").map(|line| format!("{line}\n")).collect()
}

pub fn prints(printed: &str, shown: &str) -> bool {
    let (printed, shown) = (printed.trim_end_matches(['\r', '\n']), shown.trim_end_matches('\n'));
    printed.lines().count() == shown.lines().count()
        && printed.lines().zip(shown.lines()).all(|(line, pattern)| matches(line, pattern))
}

/// Returns whether a line equals the pattern, in which `…` stands for any text.
fn matches(line: &str, pattern: &str) -> bool {
    match pattern.split_once('…') {
        None => line == pattern,
        Some((start, rest)) => line.strip_prefix(start).is_some_and(|line| {
            line.char_indices().map(|(at, _)| at).chain([line.len()]).any(|at| matches(&line[at..], rest))
        }),
    }
}

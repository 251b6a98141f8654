//! Tests that a script understands the commands of the demo, and rejects wrong commands.

use super::run_script;

fn error_of(script: &str) -> String {
    let (output, outcome) = run_script(script);
    outcome.expect_err(&output)
}

#[test]
fn demo_commands_work_in_the_lab() {
    let script = "> lab 3\n> put x old\n> partition leader; put x lost &\n> run 15s\n> put x new\n\
                  > get x stale at 1\n> reconnect 1; run 2s; get x stale at 1\n\
                  > kill leader; wait-for-leader; put x new; agree\n> quit\n> not reached";
    let (output, outcome) = run_script(script);
    assert_eq!(outcome, Ok(()), "{output}");
    for expected in ["put x lost: outcome unknown", "> get x stale at 1\nold\n", "; get x stale at 1\nnew\n"] {
        assert!(output.contains(expected), "{expected} is not in:\n{output}");
    }
}

#[test]
fn wrong_commands_get_the_errors_of_the_demo() {
    let cases = include_str!("../../../crates/tools/demo/wrong-commands.txt");
    let mut script = "> lab 3\n".to_owned();
    for case in cases.lines().filter(|line| !line.starts_with('#')) {
        let (line, error) = case.split_once(" => ").unwrap();
        assert_eq!(error_of(&format!("{script}> {line}")), format!("{line}: {error}"));
        if let Some((accepted, _)) = line.rsplit_once(';') {
            script += &format!("> {accepted}\n");
        }
    }
}

#[test]
fn wrong_scripts_are_rejected() {
    for (script, expected) in [
        ("", "has no command"),
        ("lab 3\nstatus", "has no command"),
        ("> lab 1\nkill 1", "write `> ` before a command"),
        ("> status", "no cluster yet"),
        ("> lab 0", "not a number from 1 to 9"),
        ("> lab 1; lab 1", "already started"),
        ("> lab 1; campaign", "usage: campaign N..."),
        ("> lab 1; propose x", "usage: propose"),
        ("> lab 1; hung-disk 2 on", "no member 2"),
        ("> lab 1; hung-disk 1 off", "already off"),
        ("> lab 1; slow-link 1 0", "not a number from 1"),
        ("> lab 1; trace 2", "no member 2"),
        ("> lab 1; lose Heartbeat to", "usage: lose"),
        ("> lab 1; remove 2", "no member 2"),
        ("> lab 1; run 5", "not a time"),
        ("> lab 1; run 9999999s", "longer than the limit"),
    ] {
        let error = error_of(script);
        assert!(error.contains(expected), "{script}: {error}");
    }
}

//! Reports the longest time in which no client got a write acknowledged.

/// Returns one line for each step, and one for the whole upgrade. A pause belongs to the step in
/// which it ends.
///
/// `steps` has the name and the start of each step. All times are ascending microseconds.
pub fn report(steps: &[(String, u64)], acknowledged: &[u64]) -> String {
    let mut longest = vec![0; steps.len()];
    for pair in acknowledged.windows(2) {
        let (from, to) = (pair[0], pair[1]);
        if let Some(step) = steps.iter().rposition(|(_, start)| *start <= to) {
            longest[step] = longest[step].max(to - from);
        }
    }

    let line = |micros: u64, name: &str| format!("{:>8} ms  {name}\n", micros / 1000);
    let mut report = "chaos: the longest pause between two acknowledged writes:\n".to_owned();
    for ((name, _), pause) in steps.iter().zip(&longest) {
        report.push_str(&line(*pause, name));
    }
    report + &line(longest.into_iter().max().unwrap_or(0), "overall")
}

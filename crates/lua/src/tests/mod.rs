mod compatibility;
mod sandbox;

use std::time::Duration;

use bytes::Bytes;

use crate::{Interpreter, Reply, Script, ScriptError, ScriptLimits};

const LIMITS: ScriptLimits = ScriptLimits { time: Duration::from_secs(60), memory_bytes: 8 << 20 };

fn evaluate(interpreter: &mut Interpreter, source: &str) -> Result<Reply, ScriptError> {
    evaluate_within(interpreter, source, LIMITS)
}

fn evaluate_within(interpreter: &mut Interpreter, source: &str, limits: ScriptLimits) -> Result<Reply, ScriptError> {
    let script = Script::compile(source.as_bytes()).unwrap();
    interpreter.run(&script, &["key".into()], &["argument".into()], limits, &mut execute)
}

/// Answers like a server whose only key is a list.
fn execute(words: Vec<Bytes>) -> Reply {
    match &*words[0] {
        b"ping" => Reply::Status("PONG".to_owned()),
        b"echo" => Reply::Bulk(words[1].clone()),
        b"get" => Reply::Nil,
        b"mget" => Reply::Array(vec![Reply::Nil; words.len() - 1]),
        b"exists" => Reply::Integer(0),
        _ => Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".to_owned()),
    }
}

fn show(reply: &Reply) -> String {
    match reply {
        Reply::Nil => "nil".to_owned(),
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => format!("'{}'", String::from_utf8_lossy(bytes)),
        Reply::Status(text) => format!("+{text}"),
        Reply::Error(text) => format!("-{text}"),
        Reply::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(show)).join(", ")),
    }
}

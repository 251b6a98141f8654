//! Runs the rollout of `docs/config-files.md` on the cluster of `docs/production.md`, with a real Git
//! repository and a real nginx. The machine `kv1` is also the web server and the CI runner.

use raftkv_test_support::walkthrough::{Block, Shell, blocks, require_shell_tools, run_page};

use crate::pages::read;
use crate::requirements::require_program;

pub const PAGE: &str = "docs/config-files.md";

/// What replaces parts of the page's commands. Each machine has its own `/etc/raftkv`.
const SUBSTITUTES: [(&str, &str); 5] = [
    ("/etc/web", "/etc/raftkv/web"),
    ("/etc/nginx/conf.d", "/etc/raftkv/nginx"),
    ("/etc/systemd/system", "/etc/raftkv/units"),
    (
        "consul kv export app/",
        r#"echo '[{"key": "app/", "flags": 0, "value": ""}, {"key": "app/color", "flags": 0, "value": "Ymx1ZQ=="}]'"#,
    ),
    (
        "etcdctl get app/ --prefix -w json",
        r#"echo '{"kvs": [{"key": "YXBwL3NpemU=", "value": "NDI="}, {"key": "YXBwL2xvY2s=", "lease": 7}]}'"#,
    ),
];

/// Creates the repository, and the programs `commit`, `nginx` and `systemctl`.
///
/// This `systemctl` runs the commands of the page's unit with its variables. It stops its processes
/// when the test's directory disappears.
const SETUP: &str = r#"mkdir /etc/raftkv/nginx /etc/raftkv/units config
cat > /etc/raftkv/nginx.conf <<'END'
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include /etc/raftkv/nginx/*.conf;
}
END
printf '#!/bin/sh\nexec %s -p /etc/raftkv -e nginx.log -c nginx.conf "$@"\n' "$(command -v nginx)" > ../bin/nginx
cat > ../bin/systemctl <<'END'
#!/usr/bin/env bash
set -euo pipefail
exec >>/etc/raftkv/journal 2>&1 </dev/null
setting() { sed -e :a -e '/\\$/{N;s/\\\n//;ba}' -e 's/\$\$/$/g' /etc/raftkv/units/web-config.service | sed -n "s/^$1=//p"; }
stop_later() { (while [[ -e /etc/raftkv/units ]]; do sleep 0.2; done; kill "$1") & }
case "$*" in
"enable --now web-config")
    export $(setting Environment)
    eval "$(setting ExecStartPre)"
    nginx
    until [[ -s /etc/raftkv/nginx.pid ]]; do sleep 0.05; done
    stop_later "$(</etc/raftkv/nginx.pid)"
    eval "exec $(setting ExecStart)" &
    stop_later $!
    ;;
"reload-or-restart nginx") nginx -s reload ;;
*) exit 1 ;;
esac
END
cat > ../bin/commit <<'END'
#!/bin/sh -e
echo "server { listen 127.0.0.1:8001; location /$1 { $2 200 $1; } }" > config/site.conf
git add config/site.conf
git -c user.name=ci -c user.email=ci@example.com commit -q -m "$1"
END
chmod +x ../bin/nginx ../bin/commit
git init -q .
commit first return
"#;

const ADMINISTRATOR: &str = "export RAFTKV_SECRET_FILE=/etc/raftkv/secret\n";

/// Prints the page of this name, once nginx has reloaded.
fn fetch(name: &str) -> String {
    format!("curl -sf --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:8001/{name}")
}

fn step(commands: &str, output: Option<&str>) -> Block {
    let output = output.map(|text| format!("```text\n{text}\n```\n")).unwrap_or_default();
    blocks(&format!("```sh\n{commands}\n```\n{output}")).remove(0)
}

#[test]
fn rollout_reverts_bad_and_refuses_old_commits() {
    if !require_shell_tools() || !["git", "jq", "nginx"].into_iter().all(require_program) {
        return;
    }
    let page = SUBSTITUTES.iter().fold(read(PAGE), |page, (shown, run)| page.replace(shown, run));
    let mut documented = blocks(&page);
    let job = documented.iter().position(|block| block.commands.contains("raftkv lock")).unwrap();
    documented[job + 1..].iter_mut().for_each(|block| block.commands.insert_str(0, ADMINISTRATOR));
    let job = documented[job].commands.trim_end().to_owned();
    let revert = page.lines().find(|line| line.contains("--to REVISION")).unwrap();
    let revert = revert.replace("REVISION", "$(raftkv history web/.commit | tail -n 1 | cut -f 1) --yes");

    let mut steps = blocks(&read("docs/production.md"));
    steps.push(step(SETUP, None));
    steps.extend(documented);
    let applied = "rollout/web/servers/…\t… applied";
    let reverted = "update\tweb/.commit\nupdate\tweb/site.conf\n0 created, 2 updated, 0 deleted";
    steps.extend([
        step(&fetch("first"), Some("first")),
        step("cmp config/site.conf exported/site.conf", None),
        step(&format!("{ADMINISTRATOR}raftkv list app/"), Some("app/color\tblue\napp/size\t42")),
        // A repeated job changes nothing, and does not wait for a revision that never comes.
        step(&job, Some(applied)),
        step(
            &format!("commit second typo\n{job} || echo failed"),
            Some(&format!("rollout/web/servers/…\t… rejected\n{reverted}\nfailed")),
        ),
        step("cmp /etc/raftkv/web/config/site.conf exported/site.conf", None),
        step(&format!("commit third return\n{job}\n{}", fetch("third")), Some(&format!("{applied}\nthird"))),
        // The server skips a key whose path has another file.
        step("echo 1 > /etc/raftkv/web/config/fix\necho 2 > config/fix\ncommit fourth return", None),
        step(&format!("{job} > log || echo failed\nrm config/fix\ngrep -c ' rejected$' log"), Some("failed\n1")),
        step(&format!("git checkout -q HEAD~2\n{job} || echo failed"), Some("HEAD lacks …\nfailed")),
        step(&format!("{ADMINISTRATOR}{revert}\n{}", fetch("first")), Some(&format!("{reverted}\nfirst"))),
    ]);
    run_page(Shell::Bash, PAGE, &steps);
}

//! Injects network faults, one at a time, until the run ends. It has its own thread, so that
//! network faults and member faults overlap.

use crate::network::{Link, LinkFault, LinkFaults, Network};
use crate::options::Fault;
use crate::random::Random;
use crate::run::Run;

/// Injects faults until `stop_faults`. Leaves the network repaired.
pub fn inject(run: &Run, network: &Network, faults: &[Fault], mut random: Random) -> anyhow::Result<()> {
    let kinds: Vec<Fault> = faults
        .iter()
        .filter(|fault| fault.is_network_fault())
        .flat_map(|fault| std::iter::repeat_n(*fault, fault.weight()))
        .collect();
    while !kinds.is_empty() && run.stop_faults.wait(random.millis(100..1_200)) {
        let _active = run.network_fault.lock().unwrap();
        let kind = random.pick(&kinds);
        // Each fault gets its own generator, because its number of random choices depends on the
        // cluster size and must not change the faults that follow.
        let link_faults = choose_links(run, kind, &mut Random::new(random.next(), 0));
        if link_faults.is_empty() {
            // A single member has no links.
            continue;
        }
        let (what, hold) = (name(kind), random.millis(if kind == Fault::Narrow { 3_000..8_000 } else { 200..3_000 }));
        run.note(&format!("{what} for {} ms: {link_faults:?}", hold.as_millis()));
        network.set(link_faults)?;
        run.stop_faults.wait(hold);
        network.set(LinkFaults::new())?;
        run.note(&format!("end of {what}"));
        run.count(what, 1);
    }
    Ok(())
}

fn name(kind: Fault) -> &'static str {
    match kind {
        Fault::Partition => "partitions",
        Fault::OneWay => "one-way cuts",
        Fault::Slow => "slow links",
        Fault::Loss => "losses",
        Fault::Trickle => "trickles",
        Fault::Narrow => "narrow links",
        Fault::Mtu => "MTU black holes",
        Fault::Packets => "packet losses",
        other => unreachable!("{other:?} is not a network fault"),
    }
}

fn choose_links(run: &Run, kind: Fault, random: &mut Random) -> LinkFaults {
    let mut ids: Vec<u64> = run.members().into_iter().map(|member| member.id).collect();
    let victim = run.victim(random);
    let links = |ids: &[u64]| {
        let pairs = ids.iter().flat_map(|from| ids.iter().map(|to| Link { from: *from, to: *to }));
        pairs.filter(|Link { from, to }| from != to).collect::<Vec<_>>()
    };
    match kind {
        Fault::Partition => {
            // The victim is always on the left side. The size of that side is random. Sometimes one
            // member of the other side still reaches both.
            random.shuffle(&mut ids);
            ids.sort_by_key(|id| *id != victim);
            let size = 1 + random.below(ids.len().max(2) - 1);
            let (left, right) = ids.split_at(size.min(ids.len()));
            let right = if right.len() > 1 && random.chance(25) { &right[1..] } else { right };
            let across = left
                .iter()
                .flat_map(|a| right.iter().flat_map(move |b| [Link { from: *a, to: *b }, Link { from: *b, to: *a }]));
            across.map(|link| (link, LinkFault::Cut)).collect()
        }
        Fault::OneWay => {
            let is_heard = random.chance(50);
            let mut cut = links(&ids);
            cut.retain(|Link { from, to }| victim == if is_heard { *to } else { *from });
            cut.into_iter().map(|link| (link, LinkFault::Cut)).collect()
        }
        Fault::Slow => {
            let delay = random.millis(5..300);
            choose_some(random, &links(&ids), victim).into_iter().map(|link| (link, LinkFault::Slow(delay))).collect()
        }
        Fault::Loss => {
            let of = random.pick(&[1, 5, 50]);
            choose_some(random, &links(&ids), victim).into_iter().map(|link| (link, LinkFault::Lossy(of))).collect()
        }
        Fault::Trickle => {
            let pause = random.millis(1..10);
            choose_some(random, &links(&ids), victim)
                .into_iter()
                .map(|link| (link, LinkFault::Trickle(pause)))
                .collect()
        }
        Fault::Narrow => {
            // The clients write about 600 kB a second.
            let bytes_per_second = random.pick(&[50_000, 200_000, 500_000]);
            choose_some(random, &links(&ids), victim)
                .into_iter()
                .map(|link| (link, LinkFault::Narrow(bytes_per_second)))
                .collect()
        }
        Fault::Mtu => {
            choose_some(random, &links(&ids), victim).into_iter().map(|link| (link, LinkFault::LosesLarge)).collect()
        }
        Fault::Packets => {
            let percent = random.pick(&[5, 20, 50, 100, 100]);
            choose_some(random, &links(&ids), victim)
                .into_iter()
                .map(|link| (link, LinkFault::Packets(percent)))
                .collect()
        }
        other => unreachable!("{other:?} is not a network fault"),
    }
}

/// Returns all links, the links of the victim, or a single link.
fn choose_some(random: &mut Random, links: &[Link], victim: u64) -> Vec<Link> {
    if links.is_empty() {
        return Vec::new();
    }
    match random.below(3) {
        0 => links.to_vec(),
        1 => links.iter().copied().filter(|Link { from, to }| [*from, *to].contains(&victim)).collect(),
        _ => vec![random.pick(links)],
    }
}

//! Reads the memory limit and the usage of this process' cgroup, in cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

/// cgroup v1 shows a missing limit as a number above this.
const LIMIT_BYTES_MAX: u64 = 1 << 62;

/// A cgroup that contains this process.
#[derive(Debug, PartialEq, Eq)]
pub struct Cgroup {
    dir: PathBuf,
    version: CgroupVersion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CgroupVersion {
    V1,
    V2,
}

/// The memory of a cgroup that the kernel cannot reclaim.
#[derive(Debug, PartialEq, Eq)]
pub struct Counters {
    /// The anonymous memory of all its processes, and their in-memory files.
    pub user_bytes: u64,
    /// The buffers of all its sockets. Only cgroup v2 reports them.
    pub socket_bytes: u64,
    /// Page tables and the like. Only cgroup v2 reports them.
    pub kernel_bytes: u64,
}

impl Cgroup {
    /// Returns this process' cgroup and its ancestors.
    pub fn own() -> Vec<Cgroup> {
        Cgroup::find(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
    }

    /// Parses `/proc/self/cgroup`, whose lines are `ID:CONTROLLERS:PATH`.
    ///
    /// The result includes the ancestors, because systemd may set `MemoryMax=` on a slice. It
    /// always includes the root, because a container sees its own cgroup there, whatever the path
    /// says.
    fn find(root: &Path, own_cgroups: &str) -> Vec<Cgroup> {
        let mut found = Vec::new();
        // The two added lines are the roots of v2, which names no controllers, and of v1.
        for line in own_cgroups.lines().chain(["0::/", "1:memory:/"]) {
            let (mount, version, path) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", path] => (root.to_owned(), CgroupVersion::V2, path),
                [_, controllers, path] if controllers.split(',').any(|name| name == "memory") => {
                    (root.join("memory"), CgroupVersion::V1, path)
                }
                _ => continue,
            };
            for ancestor in Path::new(path.trim_start_matches('/')).ancestors() {
                let cgroup = Cgroup { dir: mount.join(ancestor), version };
                if cgroup.dir.is_dir() && !found.contains(&cgroup) {
                    found.push(cgroup);
                }
            }
        }
        found
    }

    /// Returns the cgroup with the lowest limit, and that limit. An operator can change it at any
    /// time.
    pub fn lowest_limit(cgroups: &[Cgroup]) -> Option<(&Cgroup, u64)> {
        // At equal limits, prefer the ancestor: it contains more, so it reaches the limit first.
        let limited = cgroups.iter().rev().filter_map(|cgroup| Some((cgroup, cgroup.limit_bytes()?)));
        limited.min_by_key(|(_, limit_bytes)| *limit_bytes)
    }

    fn limit_bytes(&self) -> Option<u64> {
        match self.version {
            CgroupVersion::V1 => {
                // This includes the limits of the ancestors that a container cannot see.
                let inherited = self.read("memory.stat").and_then(|text| statistic(&text, "hierarchical_memory_limit"));
                let limits = [self.read_number("memory.limit_in_bytes"), inherited];
                limits.into_iter().flatten().min().filter(|bytes| *bytes < LIMIT_BYTES_MAX)
            }
            CgroupVersion::V2 => ["memory.max", "memory.high"].iter().filter_map(|file| self.read_number(file)).min(),
        }
    }

    /// Returns the usage without the page cache, or `None` if a sandbox does not report it.
    ///
    /// The usage is a sum of fields from one read of `memory.stat`. Subtracting the cache from
    /// `memory.current` would take two reads. If the member deleted a large file between those
    /// reads, the result would be wrong.
    pub fn counters(&self) -> Option<Counters> {
        let text = self.read("memory.stat")?;
        let get = |name: &str| statistic(&text, name);
        let sum = |names: &[&str]| names.iter().filter_map(|name| get(name)).sum::<u64>();
        Some(match self.version {
            CgroupVersion::V1 => {
                Counters { user_bytes: get("total_rss")? + sum(&["total_shmem"]), socket_bytes: 0, kernel_bytes: 0 }
            }
            CgroupVersion::V2 => Counters {
                user_bytes: get("anon")? + sum(&["shmem"]),
                socket_bytes: sum(&["sock"]),
                kernel_bytes: sum(&["slab_unreclaimable", "kernel_stack", "pagetables", "percpu", "vmalloc"]),
            },
        })
    }

    fn read_number(&self, file: &str) -> Option<u64> {
        self.read(file)?.trim().parse().ok()
    }

    fn read(&self, file: &str) -> Option<String> {
        fs::read_to_string(self.dir.join(file)).ok()
    }
}

/// Returns a field from the text of `memory.stat`.
fn statistic(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn mount(files: &[(&str, &str)]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files.iter().map(|(path, text)| (root.path().join(path), text)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn lowest_cgroup_limit_applies() {
        let service = "0::/system.slice/raftkv.service";
        for (own, files, limit) in [
            (service, &[("system.slice/raftkv.service/memory.max", "300\n"), ("memory.max", "900")][..], Some(300)),
            (
                service,
                &[("system.slice/raftkv.service/memory.max", "max"), ("system.slice/memory.high", "400")],
                Some(400),
            ),
            (service, &[("system.slice/other.service/memory.max", "100")], None),
            ("0::/../host/path", &[("memory.max", "500")], Some(500)),
            ("3:cpu:/x\n2:blkio,memory:/a/b", &[("memory/a/memory.limit_in_bytes", "600")], Some(600)),
            ("2:memory:/hidden/task", &[("memory/memory.stat", "rss 1\nhierarchical_memory_limit 700\n")], Some(700)),
            ("2:memory:/", &[("memory/memory.limit_in_bytes", "9223372036854771712")], None),
        ] {
            let root = mount(files);
            let cgroups = Cgroup::find(root.path(), own);
            assert_eq!(Cgroup::lowest_limit(&cgroups).map(|(_, bytes)| bytes), limit, "{files:?}");
        }
    }

    #[test]
    fn usage_has_the_sockets_but_not_the_cache() {
        let v1 = "rss 1\ntotal_cache 9000\ntotal_rss_huge 7\ntotal_rss 100\ntotal_shmem 20\n";
        let v2 = "anon_thp 7\nanon 100\nfile 9000\npagetables 4\nsock 50\nshmem 20\nslab_reclaimable 800\n";
        for (version, text, expected) in [
            (CgroupVersion::V1, v1, Some((120, 0, 0))),
            (CgroupVersion::V2, v2, Some((120, 50, 4))),
            (CgroupVersion::V2, "", None),
        ] {
            let root = mount(&[("memory.stat", text)]);
            let counters = Cgroup { dir: root.path().to_owned(), version }.counters();
            assert_eq!(
                counters.map(|counters| (counters.user_bytes, counters.socket_bytes, counters.kernel_bytes)),
                expected
            );
        }
    }
}

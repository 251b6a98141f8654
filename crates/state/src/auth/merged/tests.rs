use super::*;
use crate::Role;
use crate::command::{Access, Bounds, KeyRange};

/// Returns a role that may read and write `count` keys of 1,000 bytes.
fn role(count: usize) -> Role {
    let bounds = |number| Bounds::of(&KeyRange::One(format!("{number:01000}").into_bytes().into()));
    Role::new((0..count).map(|number| (bounds(number), Access::ReadWrite)).collect())
}

#[test]
fn second_request_reads_no_role() {
    let (merged, role) = (MergedRoles::default(), role(3));
    let mut reads = 0;
    for _ in 0..2 {
        let roles = [role.ranges(); 1000].into_iter().inspect(|_| reads += 1);
        assert_eq!(merged.of("app", roles).as_deref(), Some(role.ranges()));
    }
    assert_eq!(reads, 1000);
}

/// The role's ranges take a little more than 4,000,000 bytes.
#[test]
fn large_role_is_not_copied_for_every_user() {
    let (merged, role) = (MergedRoles::default(), role(1000));
    let is_cached = |user: &usize| merged.of(&user.to_string(), [role.ranges()].into_iter()).is_some();
    assert_eq!((0..100).filter(is_cached).count(), 5);
    assert!(is_cached(&0));
}

//! Checks the repository itself: its coding rules, and that the documentation matches the code.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod commands;
mod links;
mod ratios;
mod scripts;
mod selects;
mod tour;

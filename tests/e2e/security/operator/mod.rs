//! Tests secured clusters as their operator uses them: through the command line.

mod commands;
mod errors;
mod load;
mod procedures;

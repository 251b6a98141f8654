//! Tests corrupt, full and hung disks, and the formats of the files.

mod corruption;
mod data_directory;
mod formats;
mod full;
mod hung;

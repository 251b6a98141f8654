//! Derives all permissions in a tree from the mode that the user has chosen.

use std::str::FromStr;

/// The mode of a file that is not executable.
#[derive(Debug, Clone, Copy)]
pub struct Mode(u32);

impl FromStr for Mode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bits = u32::from_str_radix(text, 8).ok().filter(|bits| (0o400..=0o777).contains(bits));
        bits.map(Mode).ok_or("use an octal mode that lets the owner read, such as 600, 640 or 644")
    }
}

impl Mode {
    /// Returns the mode of a file. A user who may read an executable file may run it.
    pub fn of_file(self, is_executable: bool) -> u32 {
        if is_executable { self.0 | (self.0 & 0o444) >> 2 } else { self.0 }
    }

    /// Returns the mode of the directories. A user who may read the files may list and enter them.
    pub fn of_directories(self) -> u32 {
        let readers = self.0 & 0o044;
        0o700 | readers | readers >> 2
    }
}

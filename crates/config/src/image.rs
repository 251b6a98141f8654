//! The defaults of the container image. They rank below all other sources, including the file.

use std::ffi::OsStr;
use std::fs;

use raftkv_base::message::quote;
use raftkv_data_dir::member_directory::nested_store;
use raftkv_log::offline::IDENTITY;

use crate::Config;
use crate::sources::{SettingSource, Settings, Variables, image_volume, variable_for};

impl Config {
    /// Applies the defaults of the image, if this process runs in it.
    ///
    /// Fails if the file names another data directory than the volume, although the volume has a
    /// store. The image of 0.7 ignored that key, so the member would lose its data in an upgrade.
    pub fn apply_image_defaults(&mut self, settings: &mut Settings, variables: &Variables) -> Result<(), String> {
        let Some(volume) = image_volume(variables).filter(|_| !self.temporary) else { return Ok(()) };
        self.listens_on_all_interfaces = true;

        // A single member would listen only on loopback, which a published port cannot reach. The
        // chart turns this default off with an empty variable, so that its members also serve IPv6.
        if self.listen.is_none() && !variables.contains_key(OsStr::new(&variable_for("listen"))) {
            let address = format!("0.0.0.0:{}", self.port);
            settings.set_image_default("listen", &address);
            self.listen = Some(vec![address]);
        }

        let Some(chosen) = &self.data_dir else {
            settings.set_image_default("data-dir", &volume.to_string_lossy());
            self.data_dir = Some(volume.to_owned());
            return Ok(());
        };
        let has_store = [volume, &nested_store(volume)].iter().any(|dir| dir.join(IDENTITY).exists());
        match settings.source("data-dir") {
            SettingSource::File(line)
                if has_store && fs::canonicalize(chosen).ok() != fs::canonicalize(volume).ok() =>
            {
                let (chosen, volume) = (quote(chosen), quote(volume));
                Err(format!(
                    "data-dir in {line} is {chosen}, but the volume of the image, {volume}, has a member's data. To \
                     keep that data, remove data-dir from the file. To leave it behind, set RAFTKV_DATA_DIR={chosen}"
                ))
            }
            _ => Ok(()),
        }
    }
}

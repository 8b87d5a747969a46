//! Opens files that hold users' data, so that other local users cannot read them.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

const MODE: u32 = 0o600;

/// Opens a file for reading and writing, creating it if needed. One that an earlier release left world-readable is made
/// private; group access that an operator has set up stays.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(MODE).open(path)?;
    if file.metadata()?.permissions().mode() & 0o007 != 0
        && let Err(error) = file.set_permissions(Permissions::from_mode(MODE))
    {
        tracing::warn!(?path, %error, "cannot make the file private; set its mode to 0600");
    }
    Ok(file)
}

/// Creates or replaces a file, durably and atomically.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (dir, temporary) = (path.parent().expect("it is in a directory"), path.with_extension("new"));
    create_dir(dir)?;
    let mut file = open(&temporary)?;
    file.set_len(0)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)?;
    File::open(dir)?.sync_all()
}

/// Creates a directory and its parents. A umask may let the group use the sockets, but must not let it replace them or other files.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(path)
}

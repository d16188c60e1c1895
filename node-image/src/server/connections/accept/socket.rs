//! The Unix socket listener for local clients (`unixsocket`).

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mio::net::{TcpStream, UnixListener};
use socket2::{Domain, SockAddr, Socket, Type};

/// An open Unix socket. Its file is removed when it is closed.
#[derive(Debug)]
pub(in crate::server) struct UnixSocket {
    /// The path from the configuration, as clients see it.
    pub(super) name: Arc<str>,
    pub(super) listener: UnixListener,
    path: PathBuf,
    /// The inode of the socket's file. Another server may have replaced the file.
    inode: Option<u64>,
}

impl UnixSocket {
    /// Listens at `name`, which may be relative to `dir`, replacing any existing socket. `mode` sets the file
    /// permissions; 0 keeps the default.
    pub(super) fn open(dir: &Path, name: &str, mode: u32, backlog: i32) -> io::Result<Self> {
        let path = dir.join(name);
        if fs::symlink_metadata(&path).is_ok_and(|meta| meta.file_type().is_socket()) {
            fs::remove_file(&path)?;
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        let inode = fs::symlink_metadata(&path).ok().map(|meta| meta.ino());
        // Set the permissions before `listen`, so that no client can connect before they apply.
        if mode > 0 {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
        socket.listen(backlog)?;
        let listener = UnixListener::from_std(OwnedFd::from(socket).into());
        Ok(Self { name: name.into(), listener, path, inode })
    }

    /// Accepts a pending connection, which the rest of the node treats like a TCP connection.
    pub(super) fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.listener.accept()?;
        Ok(TcpStream::from_std(OwnedFd::from(stream).into()))
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).ok().map(|meta| meta.ino()) == self.inode {
            // If this fails, the next start replaces the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn an_old_socket_is_replaced_and_another_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let first = UnixSocket::open(dir.path(), "s", 0o700, 1).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        let second = UnixSocket::open(dir.path(), path.to_str().unwrap(), 0, 1).unwrap();
        drop(first);
        assert!(UnixStream::connect(&path).is_ok(), "the first one leaves the file of the second");
        drop(second);
        assert!(!path.exists());
        fs::write(&path, "data").unwrap();
        assert!(UnixSocket::open(dir.path(), "s", 0, 1).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}

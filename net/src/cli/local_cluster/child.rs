//! A server as a child process.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{self, Command, ExitStatus, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use quorate_server::node::Birth;

use super::LocalError;

/// A child process and its log. Dropping it kills it.
#[derive(Debug)]
pub struct Child {
    process: process::Child,
    log: PathBuf,
    has_ended: bool,
}

/// How a node's process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// By itself, with this exit code.
    Exit(i32),
    /// By a signal.
    Signal(i32),
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(code) => write!(f, "exit code {code}"),
            Self::Signal(number) => match Signal::try_from(*number) {
                Ok(signal) => write!(f, "killed by {signal}"),
                Err(_) => write!(f, "killed by signal {number}"),
            },
        }
    }
}

impl From<ExitStatus> for Ended {
    fn from(status: ExitStatus) -> Self {
        // Without a code it was a signal.
        status.code().map_or_else(|| Self::Signal(status.signal().unwrap_or(0)), Self::Exit)
    }
}

impl Child {
    /// Takes over a process that writes to `log`.
    #[must_use]
    pub fn new(process: process::Child, log: PathBuf) -> Self {
        Self { process, log, has_ended: false }
    }

    /// Spawns `command` without input, and appends both its outputs to `log`.
    ///
    /// # Errors
    /// The log cannot be opened, or the process cannot be started.
    pub fn spawn(command: &mut Command, log: PathBuf) -> io::Result<Self> {
        let output = File::options().create(true).append(true).open(&log)?;
        Ok(Self::new(command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?, log))
    }

    /// Starts a node of a local cluster.
    pub(super) fn start(binary: &Path, prefix: &[&str], config: &Path, birth: Birth) -> Result<Self, LocalError> {
        let mut command = Command::new(binary);
        // Inherited settings are meant for manually started nodes.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(is_setting) {
                command.env_remove(&name);
            }
        }
        // Keep terminal signals such as Ctrl-C from the nodes; the parent stops them.
        command.args(prefix).process_group(0);
        spawn_node(command, config, (birth == Birth::Create).then_some("--create").as_slice())
            .map_err(|error| LocalError::Spawn { binary: binary.to_owned(), error })
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Whether it has neither been killed nor found to have ended.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !self.has_ended
    }

    /// Returns how it ended, once.
    pub fn try_ended(&mut self) -> Option<Ended> {
        if self.has_ended { None } else { self.try_status().map(Ended::from) }
    }

    /// Returns its exit status, if it has ended.
    pub fn try_status(&mut self) -> Option<ExitStatus> {
        // An error means that the process no longer exists.
        let status = self.process.try_wait().unwrap_or_else(|_| Some(ExitStatus::default()))?;
        self.has_ended = true;
        Some(status)
    }

    /// Ends the process at once, if it has not ended.
    pub(super) fn kill(&mut self) {
        if !std::mem::replace(&mut self.has_ended, true) {
            // Both fail only if it is gone.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    /// Sends a signal, if it has not ended.
    pub fn signal(&self, signal: Signal) {
        if !self.has_ended {
            // The child has not been reaped, so its pid cannot have been reused.
            let _ = kill(self.unix_pid(), signal);
        }
    }

    /// Sends SIGSTOP, and waits until every thread has stopped or the process has ended. Until then it may still answer requests.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        while !self.has_ended && waitid(Id::Pid(self.unix_pid()), flags) == Err(Errno::EINTR) {}
    }

    /// Continues a paused process.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn unix_pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.process.id()).expect("the system numbers processes in 31 bits"))
    }

    /// Returns a memory figure of `/proc/PID/status`, such as `VmRSS`, in bytes.
    #[must_use]
    pub fn memory_bytes(&self, name: &str) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    }

    /// Returns the last lines of its log.
    pub fn log_tail(&self) -> String {
        let mut bytes = Vec::new();
        let read = File::open(&self.log).and_then(|mut file| {
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
            file.take(TAIL_BYTES).read_to_end(&mut bytes)
        });
        if let Err(error) = read {
            return format!("  ({}: cannot be read: {error})\n", self.log.display());
        }
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        if tail.is_empty() {
            return "  (empty)\n".to_owned();
        }
        tail.iter().map(|line| format!("  {line}\n")).collect()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Spawns `command start --config CONFIG ARGUMENTS` with its log beside `config`, under the extension `log`. The node
/// dies with the calling thread; see [`follow_parent`].
///
/// # Errors
/// The process cannot be started.
pub fn spawn_node(mut command: Command, config: &Path, arguments: &[&str]) -> io::Result<Child> {
    command.args(["start", "--config"]).arg(config).args(arguments).env(END_WITH, process::id().to_string());
    Child::spawn(&mut command, config.with_extension("log"))
}

/// Whether a variable configures a node.
fn is_setting(name: &str) -> bool {
    name.strip_prefix("QUORATE_").is_some_and(|rest| rest.contains("__") || matches!(rest, "PEERS" | "CONFIG"))
}

/// Makes this process die with its parent, if the parent requested that, as a local cluster does.
///
/// Call it before starting a node. It relies on Linux's parent-death signal. On other systems, nodes outlive a parent
/// that is killed.
pub fn follow_parent() {
    let Some(parent) = std::env::var(END_WITH).ok().and_then(|text| text.parse::<i32>().ok()) else { return };
    #[cfg(target_os = "linux")]
    {
        // Fails only for an invalid signal.
        let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    }
    // The parent may have exited before the signal was set up.
    if nix::unistd::getppid().as_raw() != parent {
        process::exit(1);
    }
}

/// The environment variable that holds the parent's pid.
const END_WITH: &str = "QUORATE_END_WITH";

/// How much of a log is shown.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 12;

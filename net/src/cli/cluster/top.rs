//! `quorate top`: a live view of a cluster.

mod sample;
mod view;

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::status::failure;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};
use sample::Sampler;

/// How soon a signal is noticed.
const POLL_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// Seconds between updates; rates and percentiles are over this time
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Print one update as plain text and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

pub(in crate::cli) fn run(Arguments { interval, once, endpoint }: &Arguments) -> Result<Exit, Failure> {
    if !once && !io::stdout().is_terminal() {
        return Err(Failure::new(Exit::Usage, anyhow!("standard output is not a terminal; use --once")));
    }
    let (mut sampler, interval) = (Sampler::open(endpoint).map_err(failure)?, Duration::from_secs(*interval));
    if *once {
        std::thread::sleep(interval);
        sampler.update();
        write_output(&view::to_text(sampler.overview()))?;
        return Ok(Exit::Done);
    }
    // SIGHUP must end the process: crossterm never returns from reading a terminal that has hung up.
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    crate::cli::signals::record_handled();
    let shown = ratatui::try_init().and_then(|mut terminal| {
        show(&mut terminal, &mut sampler, interval, &|| is_interrupted.load(Ordering::Relaxed))
    });
    let restored = ratatui::try_restore();
    shown.and(restored)?;
    Ok(Exit::Done)
}

fn show(
    terminal: &mut DefaultTerminal,
    sampler: &mut Sampler<'_>,
    interval: Duration,
    is_over: &dyn Fn() -> bool,
) -> io::Result<()> {
    let (mut updated_at, mut first_row) = (Instant::now(), 0usize);
    while !is_over() {
        if updated_at.elapsed() >= interval {
            updated_at = Instant::now();
            sampler.update();
        }
        terminal.draw(|frame| view::render(sampler.overview(), first_row, frame.area(), frame.buffer_mut()))?;
        if event::poll(POLL_EVERY)?
            && let Event::Key(key) = event::read()?
        {
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => break,
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => break,
                KeyCode::Down => first_row = (first_row + 1).min(sampler.overview().nodes.len().saturating_sub(1)),
                KeyCode::Up => first_row = first_row.saturating_sub(1),
                _ => {}
            }
        }
    }
    Ok(())
}

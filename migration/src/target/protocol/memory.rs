//! Checks and counts the frames that carry guest memory during the rounds.

use std::time::Duration;

use drover_proto::ApiError;

use super::TargetProtocol;
use crate::codec::{CompressedPages, Deltas, Frame, PageList, Pages, Runs, Zeros, bad_frame};
use crate::encode::compress::Method;
use crate::handshake::feature;
use crate::pages::PAGE_SIZE;
use crate::target::events::Action;

impl TargetProtocol {
    pub(super) fn memory<'a>(
        &mut self,
        now: Duration,
        frame: Frame<'a>,
        bytes: usize,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        if let Frame::Pages(Pages { runs, .. })
        | Frame::CompressedPages(CompressedPages { runs, .. })
        | Frame::Deltas(Deltas { runs, .. }) = &frame
        {
            self.encoding.content_bytes += runs.pages() * PAGE_SIZE as u64;
            self.encoding.sent_bytes += bytes as u64;
        }
        match frame {
            Frame::Pages(pages) => self.pages(now, pages),
            Frame::Zeros(zeros) => self.zeros(now, zeros),
            Frame::CompressedPages(compressed) => self.compressed(now, compressed),
            Frame::Deltas(deltas) => self.deltas(now, deltas),
            Frame::PageList(_) | Frame::Message(_) => Err(bad_frame("the frame contains no guest memory")),
        }
    }

    /// Rejects a page encoding that was not negotiated.
    fn check_encoding(&self, form: u32, name: &str) -> Result<(), ApiError> {
        if self.negotiated.features & form == 0 {
            return Err(bad_frame(format!(
                "received pages as {name}, which was not negotiated"
            )));
        }
        Ok(())
    }

    fn compressed<'a>(
        &mut self,
        now: Duration,
        compressed: CompressedPages<'a>,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        let (form, counter) = match compressed.method {
            Method::Lz4 => (feature::LZ4, &mut self.encoding.lz4_pages),
            Method::Zstd => (feature::ZSTD, &mut self.encoding.zstd_pages),
        };
        *counter += compressed.runs.pages();
        self.check_encoding(form, compressed.method.name())?;
        self.round_pages += compressed.runs.pages();
        self.check_pages(compressed.round, compressed.runs)?;
        Ok(self.with_progress(now, Action::Decompress(compressed)))
    }

    /// Handles deltas, which are valid only for pages received in an earlier round.
    fn deltas<'a>(&mut self, now: Duration, deltas: Deltas<'a>) -> Result<Vec<Action<'a>>, ApiError> {
        self.check_encoding(feature::DELTAS, "deltas")?;
        if deltas.round < 2 || deltas.runs.end() > self.total_pages {
            return Err(bad_frame(format!(
                "received unexpected deltas in round {}",
                deltas.round
            )));
        }
        if !deltas.iter().all(|(page, ..)| self.covered.contains(page)) {
            return Err(bad_frame("received a delta for a page that was never sent"));
        }
        self.encoding.delta_pages += deltas.runs.pages();
        self.round_pages += deltas.runs.pages();
        self.check_pages(deltas.round, deltas.runs)?;
        Ok(self.with_progress(now, Action::ApplyDeltas(deltas)))
    }

    fn pages<'a>(&mut self, now: Duration, pages: Pages<'a>) -> Result<Vec<Action<'a>>, ApiError> {
        self.round_pages += pages.runs.pages();
        self.check_pages(pages.round, pages.runs)?;
        Ok(self.with_progress(
            now,
            Action::Write {
                runs: pages.runs,
                data: pages.data,
            },
        ))
    }

    /// Counts the listed pages before their content arrives. This is safe because `StreamEnd` follows the content.
    pub(super) fn page_list<'a>(
        &mut self,
        now: Duration,
        list: PageList<'a>,
        bytes: usize,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        let content_bytes = list.content_bytes() as u64;
        self.bytes = self.bytes.saturating_add(content_bytes);
        self.encoding.content_bytes += content_bytes;
        self.encoding.sent_bytes += bytes as u64 + content_bytes;
        self.round_pages += list.runs.pages();
        self.check_pages(list.round, list.runs)?;
        Ok(self.with_progress(now, Action::ReadContent(list)))
    }

    fn zeros<'a>(&mut self, now: Duration, zeros: Zeros<'a>) -> Result<Vec<Action<'a>>, ApiError> {
        self.round_zero_pages = self.round_zero_pages.saturating_add(zeros.runs.pages());
        self.check_pages(zeros.round, zeros.runs)?;
        Ok(self.with_progress(now, Action::Zero { runs: zeros.runs }))
    }

    /// Checks pages of a frame, which are counted already: the right round, inside memory, and no more pages in the
    /// round than memory has.
    fn check_pages(&mut self, round: u32, runs: Runs<'_>) -> Result<(), ApiError> {
        self.refuse_after_discard("pages")?;
        if round != self.round {
            return Err(bad_frame(format!(
                "received pages of round {round} in round {}",
                self.round
            )));
        }
        if runs.end() > self.total_pages {
            return Err(bad_frame(format!(
                "received page {}, but guest memory has {} pages",
                runs.end() - 1,
                self.total_pages
            )));
        }
        if self.round_pages.saturating_add(self.round_zero_pages) > self.total_pages {
            return Err(bad_frame(format!(
                "round {round} has more pages than guest memory, which has {}",
                self.total_pages
            )));
        }
        runs.iter().for_each(|run| self.covered.insert(run));
        Ok(())
    }
}

package files

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A text file such as a log may grow between two runs, and may be half written during one. A job therefore reads only a
// section of it:
//
//   - The section starts after the records that earlier runs have read. The file's head, such as a CSV header, is read
//     again in front of it.
//   - The section ends after the last complete record. A record without a line end counts as complete only when the
//     file has been unchanged for protocol.InputFileQuietPeriod.

// fileGrowthPollInterval is the time between two checks of a file whose last record is incomplete.
const fileGrowthPollInterval = 50 * time.Millisecond

// trimFilesToNewRecords restricts each text file to the section that has its new, complete records. It applies only to
// files that are read record by record. To find the records, it first detects the dialect. The column types are
// detected later, from the sections alone, because a half-written record would distort them.
func (s *incrementalSelector) trimFilesToNewRecords(ctx context.Context) error {
	if s.hasResultPerFile() || s.settings.ReadsWholeFiles {
		return nil
	}

	var growing []*workpb.Fragment
	var toTrim []*candidateFile
	mayNeedSection := func(c *candidateFile) bool { return c.willBeRead() || c.isChangeIgnored() || c.Kind == fileid.Grown }
	for _, c := range s.candidatesWhere(mayNeedSection) {
		if formats.Lookup(source.FormatByExtension(c.Path)).IsBinary() {
			continue
		}
		c.fragment.Section = &workpb.Section{}
		if !isFullyWritten(c.fragment) {
			quietFor := max(time.Since(time.Unix(0, c.fragment.GetModifiedUnixNanos())), 0)
			c.stableAt = time.Now().Add(protocol.InputFileQuietPeriod - quietFor)
		}
		if c.Kind == fileid.Grown || !c.stableAt.IsZero() {
			toTrim = append(toTrim, c)
			growing = append(growing, source.AllowAppends(c.fragment))
		}
	}
	if len(toTrim) == 0 {
		return nil
	}

	text, err := infer.DetectDialect(ctx, s.Source, growing, s.FileOptions)
	// A new file may be media that no step parses. A grown one would count as changed, which would hide the cause.
	hasGrown := func(c *candidateFile) bool { return c.Kind == fileid.Grown }
	if errors.Is(err, source.ErrNULInFirstRecord) && !slices.ContainsFunc(toTrim, hasGrown) {
		return nil
	}
	if err != nil || text == nil {
		return err
	}
	r := source.NewReader(s.Source, text, s.FileOptions)
	sniffed := text.GetFragments()
	err = s.FileOptions.ForEachFragment(ctx, sniffed, func(i int) error { return s.trimFileToNewRecords(ctx, toTrim[i], r, sniffed[i]) })
	if len(s.candidatesWhere((*candidateFile).resumesMidFile)) > 0 {
		s.selection.Csv = text.GetCsv()
	}
	return err
}

// trimFileToNewRecords restricts the file's fragment to its new, complete records, unless the file can only be read
// whole.
func (s *incrementalSelector) trimFileToNewRecords(
	ctx context.Context, c *candidateFile, r *source.Reader, sniffed *workpb.Fragment,
) error {
	if sniffed.GetWhole() && (!c.WasCompressed || r.MayTranscode(sniffed)) {
		return nil
	}

	var readBytes int64
	if c.Kind == fileid.Grown {
		readBytes = c.KnownFile.GetRead().GetBytes()
	}
	finished := c.WasCompressed || c.stableAt.IsZero()
	unread, err := r.FindUnreadRange(ctx, sniffed, readBytes, finished)
	if lacksEnd := err == nil && !finished && unread.To < c.Size; lacksEnd && s.waitUntilStable(ctx, c) {
		unread, err = r.FindUnreadRange(ctx, sniffed, readBytes, true)
	}

	if errors.Is(err, source.ErrRecordGrown) {
		// The record that an earlier run read last has become longer, so the file counts as changed. Start over.
		c.Kind = fileid.Changed
		c.WasCompressed = false
		if c.action == actionDefer {
			return nil
		}
		return s.trimFileToNewRecords(ctx, c, r, sniffed)
	} else if err != nil {
		return err
	}

	// Skip the changed file only up to the end of its last complete record, so that a later run can read what is
	// appended.
	if c.isChangeIgnored() {
		c.processedEndOffset = unread.To
		return nil
	}

	c.duplicatesOutputRows = c.duplicatesOutputRows && readBytes == 0
	f := c.fragment
	if unread.From > unread.FirstRecordOffset {
		f.Compression = sniffed.GetCompression()
		f.Section = &workpb.Section{Head: unread.FirstRecordOffset, Skipped: unread.From - unread.FirstRecordOffset}
	}
	if !c.WasCompressed {
		c.processedEndOffset = unread.To
		f.SizeBytes = unread.To - f.GetSection().GetSkipped()
		f.Extent = max(f.SizeBytes, 1)
	}

	switch {
	case unread.To > unread.From:
		c.action = actionRead
	case c.hasIncompleteLastRecord():
		c.action = actionDefer
	// The file has grown by just a line end, so it has no new record.
	case readBytes > 0:
		c.Kind = fileid.Unchanged
		c.action = actionMarkAsRead
	}
	return nil
}

// waitUntilStable waits until a file has been unchanged for protocol.InputFileQuietPeriod, and returns false as soon as
// it changes. It doesn't wait for an upload, because the client has waited for the original.
func (s *incrementalSelector) waitUntilStable(ctx context.Context, c *candidateFile) bool {
	if len(s.FileOptions.Uploads.Inputs()) > 0 {
		return false
	}
	for {
		left := time.Until(c.stableAt)
		now, err := source.WithCurrentStats(ctx, c.fragment, s.FileOptions.Roots)
		if err != nil || source.FileVersion(now) != source.FileVersion(c.fragment) {
			return false
		} else if left <= 0 {
			return true
		}
		if err := sleep.For(ctx, min(left, fileGrowthPollInterval)); err != nil {
			return false
		}
	}
}

// warnIncompleteRecords warns of the last records that are left for the next run.
func (s *incrementalSelector) warnIncompleteRecords() {
	if some := s.candidatesWhere((*candidateFile).hasIncompleteLastRecord); len(some) > 0 {
		count := note.FormatCountSuchAs(len(some), "file", "files")
		s.AddNote(note.WaitingInput.New("what", "the last record of "+count+" "+some[0].name()+","))
	}
}

package files

import (
	"context"
	"errors"
	"time"

	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// pollInterval is the time between two looks at a file whose last record is incomplete.
const pollInterval = 50 * time.Millisecond

// cutSections restricts each text file to the section that has its new, complete records. It applies only to files
// that are read record by record. To find the records, it first detects the dialect. The column types are detected
// later, from the sections alone, because a half-written record would distort them.
func (s *selector) cutSections(ctx context.Context) error {
	if s.hasResultPerFile() || s.use.WholeFiles {
		return nil
	}
	var growing []*workpb.Fragment
	var cut []*candidate
	for _, c := range s.where(func(c *candidate) bool { return c.isRead() || c.isSkipped() || c.Kind == fileid.Grown }) {
		if formats.Of(source.FormatCalled(c.Path)).Binary() {
			continue
		}
		c.fragment.Section = &workpb.Section{}
		if !isFinished(c.fragment) {
			c.settles = time.Now().Add(protocol.SettleTime - max(time.Since(time.Unix(0, c.fragment.GetModifiedUnixNanos())), 0))
		}
		if c.Kind == fileid.Grown || !c.settles.IsZero() {
			cut = append(cut, c)
			growing = append(growing, source.MayGrow(c.fragment))
		}
	}
	if len(cut) == 0 {
		return nil
	}
	text, err := describe.Dialect(ctx, s.Source, growing, s.Files)
	if err != nil || text == nil {
		return err
	}
	r := source.NewReader(s.Source, text, s.Files)
	sniffed := text.GetFragments()
	err = s.Files.ForEach(ctx, sniffed, func(i int) error { return s.cutSection(ctx, cut[i], r, sniffed[i]) })
	if len(s.where((*candidate).continues)) > 0 {
		s.selection.Csv = text.GetCsv()
	}
	return err
}

// cutSection restricts the file's fragment to its new, complete records, unless the file can only be read whole.
func (s *selector) cutSection(ctx context.Context, c *candidate, r *source.Reader, sniffed *workpb.Fragment) error {
	if sniffed.GetWhole() && (!c.Unpacked || r.Decodes()) {
		return nil
	}
	var done int64
	if c.Kind == fileid.Grown {
		done = c.Known.GetRead().GetBytes()
	}
	finished := c.Unpacked || c.settles.IsZero()
	unread, err := r.Unread(ctx, sniffed, done, finished)
	if lacksEnd := err == nil && !finished && unread.To < c.Size; lacksEnd && s.staysStill(ctx, c) {
		unread, err = r.Unread(ctx, sniffed, done, true)
	}
	if errors.Is(err, source.ErrRecordGrown) {
		c.Kind = fileid.Changed
		c.Unpacked = false
		if c.action == leaves {
			return nil
		}
		return s.cutSection(ctx, c, r, sniffed)
	} else if err != nil {
		return err
	}
	// Skip the changed file only up to the end of its last complete record, so that a later run can read what is
	// appended.
	if c.isSkipped() {
		c.end = unread.To
		return nil
	}
	c.doublesRows = c.doublesRows && done == 0
	f := c.fragment
	if unread.From > unread.Head {
		f.Compression = sniffed.GetCompression()
		f.Section = &workpb.Section{Head: unread.Head, Skipped: unread.From - unread.Head}
	}
	if !c.Unpacked {
		c.end = unread.To
		f.SizeBytes = unread.To - f.GetSection().GetSkipped()
		f.Extent = max(f.SizeBytes, 1)
	}
	switch {
	case unread.To > unread.From:
		c.action = reads
	case c.waits():
		c.action = leaves
	// The file has grown by just a line end, so it has no new record.
	case done > 0:
		c.Kind = fileid.Unchanged
		c.action = passes
	}
	return nil
}

// staysStill waits until a file has been unchanged for protocol.SettleTime, and returns false as soon as it changes. It
// doesn't wait for an upload, because the client has waited for the original.
func (s *selector) staysStill(ctx context.Context, c *candidate) bool {
	if len(s.Files.Uploads.Inputs()) > 0 {
		return false
	}
	for {
		left := time.Until(c.settles)
		now, err := source.Current(ctx, c.fragment, s.Files.Roots)
		if err != nil || source.VersionOf(now) != source.VersionOf(c.fragment) {
			return false
		} else if left <= 0 {
			return true
		}
		select {
		case <-time.After(min(left, pollInterval)):
		case <-ctx.Done():
			return false
		}
	}
}

// noteUnfinishedLines warns of the last records that are left for the next run.
func (s *selector) noteUnfinishedLines() {
	if some := s.where((*candidate).waits); len(some) > 0 {
		s.Note(note.WaitingInput.New("what", "the last record of "+note.SuchAs(len(some), "file", "files")+" "+some[0].name()+","))
	}
}

package sources

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// listInterval is how often the files are listed.
	listInterval = time.Second
	// maxListAttempts is the maximum number of attempts to list the files, when files are renamed during the listing.
	maxListAttempts = 10
	// minAgeToTrustModTime is how old a file must be before an unchanged size and modification time prove that its
	// content is unchanged. Some file systems store times only in seconds.
	minAgeToTrustModTime = 3 * time.Second
	// pollInterval is how often open files are polled.
	pollInterval = 20 * time.Millisecond
	// maxReadBytes is how much of one file is read at once.
	maxReadBytes = 1 << 20
	// idleFileTimeout is how long an idle file stays open if more than maxIdleOpenFiles files are open. Idle files stay
	// open because a log may still be written after it was renamed out of the pattern.
	idleFileTimeout  = time.Minute
	maxIdleOpenFiles = 100
	// fileKeyPrefixBytes is how much of a file's first line is part of its key.
	fileKeyPrefixBytes = 256
	// maxHeaderBytes is how many bytes at the start of a file are searched for the header.
	maxHeaderBytes = 64 << 10
	// overwriteCheckBytes is how many bytes of the previous read are read again and compared, to detect an overwritten
	// file.
	overwriteCheckBytes = 64
)

// FileSource is a source that follows a job's files as they grow, including files that appear later. It tracks each
// file by a key (see readFileKey). When a new key appears, package fileid checks whether the file was read before.
// Reading continues where it stopped in a renamed file, and starts from the beginning in a file with different
// content.
type FileSource struct {
	Spec      *pb.Source
	DataRoots *dataroots.Roots
	// IsFinite makes the input finite: it ends once the files' current content has been read.
	IsFinite bool
	// AllowChangedInputs lets the stream continue even if an input contains none of the files that were read before.
	AllowChangedInputs bool
	// AddsReplacedParts lets the stream read part files that have replaced those of another job's output.
	AddsReplacedParts bool

	skippedByKey Positions // the result of Since
	waiting      *tailer   // lists the files while Sample waits; nil if it hasn't waited
}

// listFiles returns the existing files. A pattern that matches no file yet is not an error.
func (s *FileSource) listFiles(ctx context.Context) (all []*workpb.Fragment, err error) {
	options := source.Options{Roots: s.DataRoots, IncludeUncommitted: true, FlagForbiddingArchives: "--follow"}
	if !s.IsFinite { // a link to a log has no target in the middle of a rotation
		options.OnBrokenSymlink = func(string) {}
	}

	for _, name := range s.Spec.GetFiles() {
		spec := proto.CloneOf(s.Spec)
		spec.Files = []string{name}

		// The listing fails if a file is renamed meanwhile, so try again.
		var list []*workpb.Fragment
		for range maxListAttempts {
			list, err = source.List(ctx, spec, options)
			if !dataroots.IsMissing(err) {
				break
			}
		}

		inputErr, ok := errors.AsType[*source.InputError](err)
		matchesNothing := ok && inputErr.Kind == source.NoMatchingFiles
		if err != nil && !matchesNothing {
			return nil, err
		}
		all = append(all, list...)
	}
	return all, nil
}

// Since returns positions that skip the content of each file that has not changed since the given time. Each
// position is the end of the file's last complete line. If the given time is the present, the content of all files
// is skipped.
func (s *FileSource) Since(ctx context.Context, at time.Time) (Positions, error) {
	list, err := s.listFiles(ctx)
	if err != nil {
		return Positions{}, err
	}

	positions := Positions{}
	for _, fragment := range list {
		if err := s.skipIfUnchangedSince(fragment, at, positions); err != nil {
			return positions, err
		}
	}
	s.skippedByKey = positions
	return positions, nil
}

// skipIfUnchangedSince stores the end of a file in positions, unless the file was modified since the given time.
func (s *FileSource) skipIfUnchangedSince(listed *workpb.Fragment, at time.Time, positions Positions) error {
	file, key, err := s.openFile(listed)
	if errors.Is(err, errNotPlainText) || err == nil && file == nil {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()

	meansNow := time.Since(at) <= listInterval
	wasModified := !time.Unix(0, listed.GetModifiedUnixNanos()).Before(at)
	if wasModified && !meansNow {
		return nil
	}
	if file.openDecompressor != nil {
		positions[key] = file.readableBytes(listed)
		return nil
	}

	// Skip only whole lines, because the writer may be in the middle of the last one.
	end := listed.GetSizeBytes()
	last, err := file.readRange(max(end-maxReadBytes, 0), min(end, maxReadBytes))
	positions[key] = end - int64(len(last)-len(source.TrimPartialLine(last)))
	return err
}

// Run follows the files. It lists them every listInterval, or only once if the input is finite. In between, it reads
// them without a pause while any of them grows, and otherwise polls them every pollInterval.
func (s *FileSource) Run(ctx context.Context, format TextFormat, from Positions, to *Buffer) error {
	t := s.newTailer(format, from, to)
	runningTailers.Add(1)
	defer runningTailers.Add(-1)
	defer func() {
		for _, f := range t.trackedFiles {
			f.close()
		}
	}()

	to.SetBytesPerPosition(1)
	if !s.IsFinite {
		to.onBlocked = t.recordFileGrowth
		to.RecordSourceContact(time.Now())
	}

	var listedAt time.Time
	for {
		now := time.Now()
		if now.Sub(listedAt) >= t.timeBetweenListings() && (!s.IsFinite || !t.hasListedOnce) {
			if err := t.scanFilesWithRetry(ctx); err != nil {
				return err
			}
			if !t.hasListedOnce {
				t.markMissingFilesIdle()
				to.MarkFragmentsAnnounced()
			}
			listedAt = now
			t.hasListedOnce = true
		}

		grown, err := t.readFiles(ctx)
		// A file server may hang, so the files count as idle only up to the last successful read.
		if err == nil && !s.IsFinite {
			to.RecordSourceContact(now)
		}
		switch {
		case err != nil:
			return err
		case grown:
			continue
		case s.IsFinite:
			return nil
		}

		if err := sleep.For(ctx, pollInterval); err != nil {
			return err
		}
	}
}

// timeBetweenListings is shorter than usual while a fragment waits for the search for its file.
func (t *tailer) timeBetweenListings() time.Duration {
	if t.hasPendingSearch() {
		return listInterval / 10
	}
	return listInterval
}

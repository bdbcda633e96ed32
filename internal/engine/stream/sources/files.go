package sources

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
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
	// idleFileTimeout is how long an idle file stays open if more than maxOpenFiles files are open. Idle files stay
	// open because a log may still be written after it was renamed out of the pattern.
	idleFileTimeout = time.Minute
	maxOpenFiles    = 100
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
}

// listFiles returns the existing files. A pattern that matches no file yet is not an error.
func (s *FileSource) listFiles(ctx context.Context) (all []*workpb.Fragment, err error) {
	for _, name := range s.Spec.GetFiles() {
		spec := proto.CloneOf(s.Spec)
		spec.Files = []string{name}

		// A file that is renamed during the listing causes ErrNotExist, so try again.
		var list []*workpb.Fragment
		for range maxListAttempts {
			list, err = source.List(ctx, spec, source.Options{Roots: s.DataRoots, IncludeUncommitted: true, FlagForbiddingArchives: "--follow"})
			if !errors.Is(err, fs.ErrNotExist) {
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

// Sample returns the start of the first file that has a record and passes the check. Unless the input is finite, it
// waits for such a file.
func (s *FileSource) Sample(ctx context.Context, check SampleCheck) ([]byte, string, error) {
	for {
		list, err := s.listFiles(ctx)
		if err != nil {
			return nil, "", err
		}

		// Try rotated logs last, because they may lack fields that the live log has.
		slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
			return cmp.Compare(source.PathBeforeRotation(a.GetPath()), source.PathBeforeRotation(b.GetPath()))
		})
		if s.Spec.GetSince() != nil && s.Spec.GetKafka() == nil { // the newest file is the best guide to future files
			slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
				return cmp.Compare(b.GetModifiedUnixNanos(), a.GetModifiedUnixNanos())
			})
		}

		var largest []byte // the largest sample that the check has rejected
		var largestName string
		sampledBytes := 0
		for i, fragment := range list {
			text, err := s.readSample(fragment)
			switch {
			case errors.Is(err, errNotPlainText) && i == len(list)-1 && largest == nil:
				return nil, "", processor.Fatal("%s can't be followed: %v. To process the existing data, remove `follow` (--follow)", fragment.GetName(), err)
			case errors.Is(err, errNotPlainText): // try the next file
			case err != nil:
				return nil, "", err
			case len(text) > 0:
				name := pathForFormatDetection(fragment, list)
				if check.Accepts(text, name) {
					return text, name, nil
				}
				if len(text) > len(largest) {
					largest = text
					largestName = name
				}
				// The file's size counts too, because a full sample lacks its incomplete last line.
				sampledBytes += max(len(text), int(min(fragment.GetSizeBytes(), SampleBytes)))
			}
			if sampledBytes >= SampleBytes {
				return largest, largestName, nil
			}
		}

		if s.IsFinite && largest != nil {
			return largest, largestName, nil
		}
		if s.IsFinite {
			return nil, "", processor.Fatal("no file has a record yet")
		}
		select {
		case <-time.After(listInterval / 4):
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
	}
}

// pathForFormatDetection returns the path whose extension determines the format of a sampled file. A rotated log such
// as app.log.1 has the format of its successor, if that is listed.
func pathForFormatDetection(sampled *workpb.Fragment, list []*workpb.Fragment) string {
	successor := source.PathBeforeRotation(sampled.GetPath())
	if slices.ContainsFunc(list, func(f *workpb.Fragment) bool { return f.GetPath() == successor }) {
		return successor
	}
	return sampled.GetPath()
}

// readSample returns the first lines of a file, or nothing if the file has no complete line.
func (s *FileSource) readSample(fragment *workpb.Fragment) ([]byte, error) {
	file, _, err := s.openFile(fragment)
	if err != nil || file == nil {
		return nil, err
	}
	defer file.Close()

	from, err := file.firstNonNULOffset()
	if err != nil {
		return nil, err
	}

	// Read more and more, until the text contains a whole line or exceeds the longest allowed record.
	for n := int64(SampleBytes); ; n *= 4 {
		text, err := file.readRange(from, n)
		reachedEnd := int64(len(text)) < n
		switch {
		case err != nil || s.IsFinite && reachedEnd:
			return text, err
		case reachedEnd || len(source.TrimPartialLine(text)) > 0 || n > source.MaxRecordBytes(s.Spec):
			return cloneWholeLines(text), nil
		}
	}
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
	t := &tailer{source: s, format: format, startPositions: Positions{}, buffer: to, filesByKey: map[string]*tailedFile{}}
	maps.Copy(t.startPositions, from)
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
		if now.Sub(listedAt) >= listInterval && (!s.IsFinite || !t.hasListedOnce) {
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

		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

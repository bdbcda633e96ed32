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
	// minAgeToTrustModTime is how old a file must be before an unchanged size and modification time prove that its content is
	// unchanged. Some file systems store times only in seconds.
	minAgeToTrustModTime = 3 * time.Second
	// pollInterval is how often open files are polled.
	pollInterval = 20 * time.Millisecond
	// maxReadBytes is how much of one file is read at once.
	maxReadBytes = 1 << 20
	// idleFileTimeout is how long an idle file stays open if more than maxOpenFiles files are open. Idle files stay open
	// because a log may still be written after it was renamed out of the pattern.
	idleFileTimeout = time.Minute
	maxOpenFiles    = 100
	// fileKeyPrefixBytes is how much of a file's first line is part of its key.
	fileKeyPrefixBytes = 256
	// maxHeaderBytes is how many bytes at the start of a file are searched for the header.
	maxHeaderBytes = 64 << 10
	// overwriteCheckBytes is how many bytes of the previous read are read again and compared, to detect an overwritten file.
	overwriteCheckBytes = 64
)

// FileSource is a source that follows a job's files as they grow, including files that appear later. It tracks each
// file by a key (see identify). When a new key appears, package fileid checks whether the file was read before.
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
func (f *FileSource) listFiles(ctx context.Context) (all []*workpb.Fragment, err error) {
	for _, name := range f.Spec.GetFiles() {
		of := proto.CloneOf(f.Spec)
		of.Files = []string{name}
		var list []*workpb.Fragment
		for range maxListAttempts {
			if list, err = source.List(ctx, of, source.Options{Roots: f.DataRoots, IncludeUncommitted: true, FlagForbiddingArchives: "--follow"}); !errors.Is(err, fs.ErrNotExist) {
				break
			}
		}
		if problem, is := errors.AsType[*source.InputError](err); err != nil && (!is || problem.Kind != source.NoMatchingFiles) {
			return nil, err
		}
		all = append(all, list...)
	}
	return all, nil
}

// Sample returns the start of the first file that has a record.
func (f *FileSource) Sample(ctx context.Context) ([]byte, string, error) {
	for {
		list, err := f.listFiles(ctx)
		if err != nil {
			return nil, "", err
		}
		// Try rotated logs last, because they may lack fields that the live log has.
		slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
			return cmp.Compare(source.PathBeforeRotation(a.GetPath()), source.PathBeforeRotation(b.GetPath()))
		})
		if f.Spec.GetSince() != nil && f.Spec.GetKafka() == nil { // the newest file is the best guide to future files
			slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
				return cmp.Compare(b.GetModifiedUnixNanos(), a.GetModifiedUnixNanos())
			})
		}
		for i, fragment := range list {
			text, err := f.readSample(fragment)
			switch {
			case errors.Is(err, errNotPlainText) && i == len(list)-1:
				return nil, "", processor.Fatal("%s can't be followed: %v. To process the existing data, remove `follow` (--follow)", fragment.GetName(), err)
			case errors.Is(err, errNotPlainText):
			case err != nil || len(text) > 0:
				return text, pathForFormatDetection(fragment, list), err
			}
		}
		if f.IsFinite {
			return nil, "", processor.Fatal("no file has a record yet")
		}
		select {
		case <-time.After(listInterval / 4):
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
	}
}

// pathForFormatDetection returns the path whose extension determines the format of a sampled file. A rotated log such as
// app.log.1 has the format of its successor, if that is listed.
func pathForFormatDetection(sampled *workpb.Fragment, list []*workpb.Fragment) string {
	successor := source.PathBeforeRotation(sampled.GetPath())
	if slices.ContainsFunc(list, func(f *workpb.Fragment) bool { return f.GetPath() == successor }) {
		return successor
	}
	return sampled.GetPath()
}

func (f *FileSource) readSample(fragment *workpb.Fragment) ([]byte, error) {
	file, _, err := f.openFile(fragment)
	if err != nil || file == nil {
		return nil, err
	}
	defer file.Close()
	from, err := file.firstNonNULOffset()
	if err != nil {
		return nil, err
	}
	for n := int64(SampleBytes); ; n *= 4 {
		text, err := file.readRange(from, n)
		all := int64(len(text)) < n
		switch {
		case err != nil || f.IsFinite && all:
			return text, err
		case all || len(source.TrimPartialLine(text)) > 0 || n > source.MaxRecordBytes(f.Spec):
			return cloneWholeLines(text), nil
		}
	}
}

// Since returns positions that skip the content of each file that has not changed since the given time. Each
// position is the end of the file's last complete line. If the given time is the present, the content of all files
// is skipped.
func (f *FileSource) Since(ctx context.Context, at time.Time) (Positions, error) {
	list, err := f.listFiles(ctx)
	positions := Positions{}
	for _, fragment := range list {
		if err == nil {
			err = f.skipIfUnchangedSince(fragment, at, positions)
		}
	}
	return positions, err
}

func (f *FileSource) skipIfUnchangedSince(of *workpb.Fragment, at time.Time, positions Positions) error {
	file, key, err := f.openFile(of)
	if errors.Is(err, errNotPlainText) || err == nil && file == nil {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	if time.Since(at) > listInterval && !time.Unix(0, of.GetModifiedUnixNanos()).Before(at) {
		return nil
	}
	if file.openDecompressor != nil {
		positions[key] = file.readableBytes(of)
		return nil
	}
	end := of.GetSizeBytes()
	last, err := file.readRange(max(end-maxReadBytes, 0), min(end, maxReadBytes))
	positions[key] = end - int64(len(last)-len(source.TrimPartialLine(last)))
	return err
}

// Run follows the files.
func (f *FileSource) Run(ctx context.Context, text TextFormat, from Positions, to *Buffer) error {
	r := &tailer{source: f, format: text, startPositions: Positions{}, buffer: to, filesByKey: map[string]*tailedFile{}}
	maps.Copy(r.startPositions, from)
	defer func() {
		for _, t := range r.trackedFiles {
			t.close()
		}
	}()
	to.SetBytesPerPosition(1)
	if !f.IsFinite {
		to.onBlocked = r.recordFileGrowth
		to.RecordSourceContact(time.Now())
	}
	var listed time.Time
	for {
		now := time.Now()
		if now.Sub(listed) >= listInterval && (!f.IsFinite || !r.hasListedOnce) {
			if err := r.scanFilesWithRetry(ctx); err != nil {
				return err
			}
			if !r.hasListedOnce {
				r.markMissingFilesIdle()
				to.MarkFragmentsAnnounced()
			}
			listed = now
			r.hasListedOnce = true
		}
		grown, err := r.readFiles(ctx)
		// A file server may hang, so the files count as idle only up to the last successful read.
		if err == nil && !f.IsFinite {
			to.RecordSourceContact(now)
		}
		switch {
		case err != nil:
			return err
		case grown:
			continue
		case f.IsFinite:
			return nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

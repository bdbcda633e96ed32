package sources

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fileSample is the start of a file, or the joined starts of several files.
type fileSample struct {
	text []byte
	name string
}

// Sample returns the start of the first file that has a record. If the check rejects that, it joins the starts of the
// files. Unless the input is finite, it waits until the check accepts a sample.
func (s *FileSource) Sample(ctx context.Context, check SampleCheck) ([]byte, string, error) {
	for {
		sample, err := s.trySample(ctx, check)
		switch {
		case err != nil:
			return nil, "", err
		case sample != nil:
			return sample.text, sample.name, nil
		case s.IsFinite:
			return nil, "", processor.Fatal("no file has a record yet")
		}

		if err := s.watchFiles(ctx); err != nil {
			return nil, "", err
		}
		if err := sleep.For(ctx, listInterval/4); err != nil {
			return nil, "", err
		}
	}
}

// watchFiles follows the rotations of the files while Sample waits, without reading records.
func (s *FileSource) watchFiles(ctx context.Context) error {
	if s.waiting == nil {
		s.waiting = s.newTailer(TextFormat{}, s.skippedByKey, NewBuffer())
		s.waiting.isFormatUnknown = true
	}
	t := s.waiting
	if err := t.scanFilesWithRetry(ctx); err != nil {
		return err
	}
	t.hasListedOnce = true

	// Drop the fragments that have ended, as reading would.
	for _, f := range t.trackedFiles {
		if f.isMissing && !f.isOutsideInput {
			t.untrackFile(f)
		}
	}
	t.trackedFiles = slices.DeleteFunc(t.trackedFiles, func(f *tailedFile) bool { return f.isUntracked })
	return nil
}

// AwaitedFiles describes the files that Sample has seen while it waited. Run may be called on another worker, which
// needs them to find the records that were rotated out of the input; see DecodeKnownFiles.
func (s *FileSource) AwaitedFiles() ([]byte, error) {
	if s.waiting == nil || len(s.waiting.trackedFiles) == 0 {
		return nil, nil
	}
	return json.Marshal(s.waiting.buffer.KnownFilesFor(s.skippedByKey))
}

// trySample reads the files once, and returns nil if the stream must wait for more records.
func (s *FileSource) trySample(ctx context.Context, check SampleCheck) (*fileSample, error) {
	list, err := s.listFiles(ctx)
	if err != nil {
		return nil, err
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

	var joined []*fileSample // one sample for each header
	joinedByHeader := map[string]*fileSample{}
	sampledBytes := 0
	for i, fragment := range list {
		text, err := s.readSample(fragment)
		switch {
		case errors.Is(err, errNotPlainText) && i == len(list)-1 && len(joined) == 0:
			return nil, processor.Fatal("%s can't be followed: %v. To process the existing data, remove `follow` (--follow)",
				fragment.GetName(), err)
		case err != nil && !errors.Is(err, errNotPlainText):
			return nil, err
		case len(text) == 0:
			continue
		}

		header := headerKey(text)
		if sample := joinedByHeader[header]; sample != nil {
			sample.text = joinSamples(sample.text, text)
		} else {
			sample = &fileSample{text, pathForFormatDetection(fragment, list)}
			if len(joined) == 0 && check(sample.text, sample.name) {
				return sample, nil
			}
			joinedByHeader[header] = sample
			joined = append(joined, sample)
		}

		// The file's size counts too, because a full sample lacks its incomplete last line.
		sampledBytes += max(len(text), int(min(fragment.GetSizeBytes(), SampleBytes)))
		if sampledBytes >= SampleBytes {
			break
		}
	}

	for _, sample := range joined {
		if check(sample.text, sample.name) {
			return sample, nil
		}
	}
	if len(joined) > 0 && (s.IsFinite || sampledBytes >= SampleBytes) {
		return slices.MaxFunc(joined, func(a, b *fileSample) int { return cmp.Compare(len(a.text), len(b.text)) }), nil
	}
	return nil, nil
}

// headerKey returns a key that is equal for samples that can be joined. JSON has no header. In any other text, the
// first line may be one.
func headerKey(text []byte) string {
	if bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) {
		return ""
	}
	return firstLineKey(text)
}

// joinSamples appends next to text. It omits the lines with which both begin, such as a preamble and a header.
func joinSamples(text, next []byte) []byte {
	common := 0
	for common < min(len(text), len(next)) && text[common] == next[common] {
		common++
	}
	if common == len(next) {
		return text
	}

	if last := text[len(text)-1]; last != '\n' && last != '\r' { // a finite file may lack its last newline
		text = append(text, '\n')
	}
	return append(text, next[bytes.LastIndexAny(next[:common], "\r\n")+1:]...)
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

	// Read more and more, until the text contains a whole line or exceeds maxFirstLineBytes. The first read
	// fits the file's size, because a waiting stream may poll thousands of small files.
	for n := min(file.readableBytes(fragment), SampleBytes-1) + 1; ; n *= 4 {
		text, err := file.readRange(from, n)
		reachedEnd := int64(len(text)) < n
		switch {
		case err != nil || s.IsFinite && reachedEnd:
			return text, err
		case reachedEnd || len(source.TrimPartialLine(text)) > 0 || n > max(source.MaxRecordBytes(s.Spec), maxFirstLineBytes):
			return cloneWholeLines(text), nil
		}
	}
}

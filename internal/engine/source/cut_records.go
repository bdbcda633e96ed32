package source

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file supports steps that need batches of only a few records, such as slow functions. For planning, it counts or
// estimates the records of text files. For a running batch, it converts the location of a record to a position, so that
// the batch can end at that record.

const (
	// recordSizeSampleFiles is how many files of a large source are sampled. recordSizeSampleBytes is how much of each
	// file is read.
	recordSizeSampleFiles, recordSizeSampleBytes = 16, 1 << 20
	// recordEstimateFactor is the factor by which an estimated number of records is enlarged. Too high an estimate costs
	// only a few empty batches, while too low an estimate puts all remaining records into one batch.
	recordEstimateFactor = 1.5
)

// CountOrEstimateRecords prepares text files so that they can be cut into batches of only a few records. It returns the
// average number of positions per record. If the files total at most exactBytes, it counts their records, and a
// position is then a record number. Otherwise uncompressed files keep their byte positions, and compressed files get an
// estimated number of records.
func (r *Reader) CountOrEstimateRecords(ctx context.Context, fragments []*workpb.Fragment, exactBytes int64) (perRecord int64, err error) {
	var total int64
	for _, f := range fragments {
		total += f.GetSizeBytes()
	}
	if total <= exactBytes {
		return 1, r.options.ForEachFragment(ctx, fragments, func(i int) error {
			records, _, err := r.countRecords(ctx, fragments[i], math.MaxInt64)
			setRecordCount(fragments[i], records)
			return err
		})
	}

	var plain, compressed struct{ files, records, bytes int64 } // totals over the sampled files
	for _, f := range fragments {
		sum := &plain
		recordsPerByte := 0.0
		if r.usesRecordNumbers(f) {
			sum = &compressed
		}
		// Sample uncompressed files up to a total size, but compressed files one by one, because their ratios vary.
		needsSample := sum.files < recordSizeSampleFiles && (sum == &compressed || sum.bytes < recordSizeSampleBytes)
		if needsSample {
			records, bytes, err := r.countRecords(ctx, f, recordSizeSampleBytes)
			if err != nil {
				return 0, err
			}
			sum.files++
			sum.records += records
			sum.bytes += bytes
			recordsPerByte = float64(records) / float64(max(bytes, 1))
		}

		// Estimate on the high side, from the file's own density or the average density, whichever is greater.
		if sum == &compressed {
			perByte := max(recordsPerByte, float64(sum.records)/float64(max(sum.bytes, 1)))
			f.Numbered = true
			f.Extent = int64(recordEstimateFactor*perByte*float64(f.GetSizeBytes())) + 1
		}
	}

	if compressed.files > 0 {
		return 1, nil
	}
	return max(plain.bytes/max(plain.records, 1), 1), nil
}

func setRecordCount(f *workpb.Fragment, records int64) {
	f.Numbered = true
	f.Whole = false
	f.Records = records
	f.Extent = max(records, 1)
}

// CheckRecordCount fails if a file that was edited after planning no longer has the number of records that
// CountOrEstimateRecords counted.
func (r *Reader) CheckRecordCount(ctx context.Context, f *workpb.Fragment) error {
	records, _, err := r.countRecords(ctx, f, math.MaxInt64)
	if err == nil && records != f.GetRecords() {
		return processor.Fatal("the number of records in %s has changed from %d to %d, so some could be skipped or repeated: "+
			"correct records in their place, or start a new job", f.GetPath(), f.GetRecords(), records)
	}
	return err
}

// countRecords counts the records at the start of a file, reading about maxBytes stored bytes. It also returns the
// number of bytes read.
func (r *Reader) countRecords(ctx context.Context, f *workpb.Fragment, maxBytes int64) (records, bytes int64, err error) {
	in, err := r.openByRecordNumbers(ctx, &workpb.Split{To: f.GetExtent(), Source: f})
	if err != nil {
		return 0, 0, err
	}
	defer in.Close()

	file := in.(format.PartText).Closer.(*decompressor).compressedData
	for text := newRawRecordReader(r.dialect, cancellableReader{ctx, in}); bytes <= maxBytes; bytes, _ = file.Seek(0, io.SeekCurrent) {
		_, n, err := text.readRecords(math.MaxInt64)
		records += n
		if err == io.EOF {
			return records, f.GetSizeBytes(), nil
		} else if err != nil {
			return 0, 0, err
		}
	}
	return records, bytes, nil
}

// RecordLocation describes where a record lies in a batch.
type RecordLocation struct {
	// From and To are the positions of the record's start and end, counted from the batch's start.
	From, To int64
	// SplitIndex is the index of the split that contains the record. BytesToStart estimates the batch's bytes up to the
	// record's start, and BytesToEnd estimates them up to its end.
	SplitIndex               int
	BytesToStart, BytesToEnd int64
}

// CanLocateRecords reports whether LocateRecord can find individual records in a batch. It can't if the batch includes
// the same text file twice. Nor can it if the batch begins at a compressed file's last position, because that one
// position covers all remaining records.
func (r *Reader) CanLocateRecords(splits []*workpb.Split) bool {
	seen := make(map[string]bool, len(splits))
	for _, s := range splits {
		f := s.GetSource()
		startsAtLastPosition := r.usesRecordNumbers(f) && f.GetWhole() && s.GetFrom() > 0 && s.GetFrom() == f.GetExtent()-1
		if startsAtLastPosition || seen[f.GetPath()] && f.GetUnit().IsBytes() {
			return false
		}
		seen[f.GetPath()] = true
	}
	return true
}

// LocateRecord finds the record that mark identifies in a batch. It uses the mark's offset for a text file or a Kafka
// partition, and the mark's index for other inputs.
func (r *Reader) LocateRecord(ctx context.Context, splits []*workpb.Split, mark processor.RecordPosition) (RecordLocation, error) {
	var before RecordLocation // From and BytesToStart accumulate the sizes of the splits that were passed
	for i, s := range splits {
		f := s.GetSource()
		from := int64(0)
		to := int64(0) // from and to are positions in the fragment; to stays 0 if this split lacks the record
		if !f.GetUnit().IsBytes() && !isTopicSplit(s) {
			records := min(s.GetTo(), f.GetRecords()) - s.GetFrom()
			if mark.Index < records {
				from = s.GetFrom() + mark.Index
				to = s.GetFrom() + mark.Index + 1
			}
			mark.Index -= records
		} else if f.Place() == mark.File {
			var err error
			if from, to, err = r.locateTextRecord(ctx, s, mark.Offset); err != nil {
				return before, err
			}
		}

		if start := before.From - s.GetFrom(); to > 0 {
			bytesTo := func(at int64) int64 {
				return before.BytesToStart + estimateSplitBytes(&workpb.Split{From: s.GetFrom(), To: at, Source: f})
			}
			return RecordLocation{start + from, start + to, i, bytesTo(from), bytesTo(to)}, nil
		}
		before.From += s.GetTo() - s.GetFrom()
		before.BytesToStart += estimateSplitBytes(s)
	}
	return before, ErrNoRecordPosition
}

// ErrNoRecordPosition means that a record has no position of its own: it lies beyond the estimated end of its
// file, or shares its line with another JSON value.
var ErrNoRecordPosition = errors.New("the batch can't end at this record")

// locateTextRecord returns the start and end positions of the record at the given offset in a split's file.
func (r *Reader) locateTextRecord(ctx context.Context, s *workpb.Split, offset int64) (from, to int64, err error) {
	if isTopicSplit(s) {
		return r.locateMessage(ctx, s, offset)
	}

	errFound := errors.New("found")
	numbered := r.usesRecordNumbers(s.GetSource())
	index := s.GetFrom()
	from = -1
	to = s.GetTo()
	textBytes := 0
	if r.input.Format == pb.Format_FORMAT_JSON {
		textBytes = int(r.input.MaxRecordBytes)
	}

	err = r.forEachTextRecord(ctx, s, textBytes, func(record Record) error {
		at := record.Offset - sectionSkippedBytes(s.GetSource())
		if numbered || index == s.GetFrom() {
			at = index
		}
		index++
		switch {
		case at >= s.GetTo():
			return ErrNoRecordPosition
		case from >= 0: // this is the record after the wanted one
			to = at
			return errFound
		case record.Offset <= offset && offset <= record.Offset+record.SizeBytes:
			if hasMultipleJSONValues(record.Prefix) {
				return ErrNoRecordPosition
			}
			from = at
		}
		return nil
	})

	switch {
	case err != nil && err != errFound:
		return 0, 0, err
	case from < 0:
		return 0, 0, ErrNoRecordPosition
	}
	return from, to, nil
}

// hasMultipleJSONValues reports whether a line of JSON holds more than one value.
func hasMultipleJSONValues(line []byte) bool {
	values := textreader.Dialect{Format: textreader.JSON, MultilineJSON: true}
	line = bytes.TrimSpace(line)
	return len(line) > 0 && values.FirstRecordEnd(line, true) < len(line)
}

package source

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Opening an object costs a request. So planning opens only a sample of the text objects. It assumes that every
// other object is like the sampled objects with the same extensions. Such an object is called "assumed", and the
// batch that reads it checks the assumption.

// MaxSampledFiles is how many files of a source are sampled.
const MaxSampledFiles = 64

// expectedFileType is the format and compression that a file is expected to have, judging only by its name and the
// job's options.
type expectedFileType struct {
	format      pb.Format
	compression pb.Compression
}

func (s *sniffer) fileTypeFromName(f *workpb.Fragment) expectedFileType {
	compression, _ := jobspec.CutCompressionSuffix(location.WithoutQuery(f.GetPath()))
	return expectedFileType{cmp.Or(s.Format, FormatByExtension(f.GetPath())), compression}
}

// sniffAllFiles fills in s.fileTraits, which describes each file's format. Some objects are not opened, but are assumed
// to be like the sampled objects.
func (s *sniffer) sniffAllFiles() error {
	if s.options.SniffEveryObject || s.source.GetUnionByName() || !slices.ContainsFunc(s.fragments, IsRemoteObject) {
		return s.options.ForEachFragment(s.ctx, s.fragments, s.sniffFile)
	}

	// Get the files' sizes first, because the choice of the sample depends on them.
	if err := s.options.FillFileStats(s.ctx, s.fragments); err != nil {
		return err
	}
	sample := PickSampleIndexes(s.fragments, MaxSampledFiles)
	if err := s.options.ForEachFragment(s.ctx, s.fragments, func(i int) error {
		if slices.Contains(sample, i) {
			return s.sniffFile(i)
		}
		return nil
	}); err != nil {
		return err
	}

	compressionByType := s.compressionsInSample(sample)
	return s.options.ForEachFragment(s.ctx, s.fragments, func(i int) error {
		f := s.fragments[i]
		switch kind := s.fileTypeFromName(f); {
		case slices.Contains(sample, i): // already sniffed
		case sectionSkippedBytes(f) > 0:
			return s.sniffFile(i)
		case IsRemoteObject(f) && isNonEmpty(f) && compressionByType[kind] != pb.Compression_COMPRESSION_UNSPECIFIED:
			f.Assumed = true
			f.Compression = compressionByType[kind]
			s.fileTraits[i].format = kind.format
		default:
			return s.sniffFile(i)
		}
		return nil
	})
}

// compressionsInSample returns, for each expectedFileType, the compression that the sampled files of that kind have in
// common. The compression is unspecified if these files disagree, or if one of them lacks the text format that its
// name suggests, or needs decoding because of its byte order mark or its line ends.
func (s *sniffer) compressionsInSample(sample []int) map[expectedFileType]pb.Compression {
	compressionByType := map[expectedFileType]pb.Compression{}
	for _, i := range sample {
		kind := s.fileTypeFromName(s.fragments[i])
		t := s.fileTraits[i]
		compression := s.fragments[i].GetCompression()
		needsDecoding := s.fragments[i].GetNumbered() || t.endsLinesInCR
		asNamed := formats.Lookup(t.format).IsText && t.format == kind.format && t.unparsableErr == nil && !needsDecoding
		if others, seen := compressionByType[kind]; !asNamed || seen && others != compression {
			compression = pb.Compression_COMPRESSION_UNSPECIFIED
		}
		compressionByType[kind] = compression
	}
	return compressionByType
}

// nopCloserFile is a File whose Close does nothing, because its owner closes it.
type nopCloserFile struct{ File }

func (nopCloserFile) Close() error { return nil }

// checkAssumedFormat checks the first bytes of an object that planning didn't open, and whose format was only assumed.
func (r *Reader) checkAssumedFormat(ctx context.Context, f *workpb.Fragment, file File) error {
	if !f.GetAssumed() {
		return nil
	}

	sniffed := proto.CloneOf(f)
	s := &sniffer{
		ctx:        ctx,
		source:     r.source,
		fragments:  []*workpb.Fragment{sniffed},
		fileTraits: make([]fileTraits, 1),
		options:    Options{preopenedFile: nopCloserFile{file}, KeepsOwnBytes: r.includesHeader},
	}
	s.Format = r.input.Format
	s.hasSeenJSONDocument.Store(r.input.IsJSONDocuments)

	const advice = "read it in a separate job, or add --union-by-name, with which planning opens every object"
	switch err := s.sniffFile(0); {
	case err != nil:
		return err
	case sniffed.GetCompression() != f.GetCompression():
		return processor.Fatal("%s: its compression is %s, but that of the sampled objects is %s: %s",
			f.GetName(), jobspec.EnumShortName(sniffed.GetCompression()), jobspec.EnumShortName(f.GetCompression()), advice)
	case sniffed.GetNumbered() && !f.GetNumbered():
		return processor.Fatal("%s: is UTF-16 or UTF-32 text, but the sampled objects are UTF-8: %s", f.GetName(), advice)
	case s.fileTraits[0].endsLinesInCR && !f.GetNumbered():
		return processor.Fatal("%s: its lines end in carriage returns, but those of the sampled objects don't: %s", f.GetName(), advice)
	case s.fileTraits[0].unparsableErr != nil:
		return processor.Fatal("%v", s.fileTraits[0].unparsableErr)
	case s.fileTraits[0].isJSONDocument && !r.input.IsJSONDocuments:
		return processor.Fatal("%s: is a JSON document, but the sampled objects have one record on each line: %s", f.GetName(), advice)
	}
	return nil
}

// checkAssumedHeader checks that a CSV object that planning didn't open has the same header as the sampled objects.
func (r *Reader) checkAssumedHeader(f *workpb.Fragment, head []byte) error {
	names, _ := (&textreader.CSVDetection{Dialect: *r.dialect}).ColumnNames(textreader.Sample{Text: head, IsWholeFile: true})
	names = OverrideColumnNames(names, r.source)
	if names == nil || slices.EqualFunc(names, r.expectedCSVHeader, matchesPlannedColumnName) {
		return nil
	}
	return processor.Fatal("%s: has the columns %.300s, but the sampled objects have %.300s (--union-by-name unites them)",
		f.GetName(), fmt.Sprintf("%q", names), fmt.Sprintf("%q", r.expectedCSVHeader))
}

// matchesPlannedColumnName compares a column name in a header with a name in a plan, where invalid UTF-8 has been
// replaced.
func matchesPlannedColumnName(actual, planned string) bool {
	return strings.ToValidUTF8(actual, "\ufffd") == planned
}

// OverrideColumnNames replaces the leading column names of a CSV header with the column names that the source
// specifies.
func OverrideColumnNames(names []string, src *pb.Source) []string {
	if specified := src.GetCsv().GetNames(); len(specified) > 0 && names != nil {
		return textreader.DeduplicateNames(slices.Concat(specified, names[min(len(specified), len(names)):]))
	}
	return names
}

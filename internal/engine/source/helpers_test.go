package source

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// writeFile makes a file below a test's folder.
func writeFile(t testing.TB, path, text string) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

// mustListAndSniff lists and sniffs a source as a planner does.
func mustListAndSniff(t testing.TB, src *pb.Source) ([]*workpb.Fragment, *SniffResult) {
	t.Helper()
	fragments, s, err := listAndSniff(t, src)
	if err != nil {
		t.Fatal(err)
	}
	return fragments, s
}

func listAndSniff(t testing.TB, src *pb.Source) ([]*workpb.Fragment, *SniffResult, error) {
	t.Helper()
	fragments, err := ListWithoutStats(t.Context(), src, Options{})
	if err != nil {
		return nil, nil, err
	}
	s, err := Sniff(t.Context(), src, fragments, Options{})
	return fragments, s, err
}

func fileSource(paths ...string) *pb.Source { return &pb.Source{Files: paths} }

// newTestReader returns a reader for a source, with the CSV options that the source states.
func newTestReader(src *pb.Source, s *SniffResult) *Reader {
	return NewReader(src, &workpb.Plan{Format: s.Format, Csv: src.GetCsv(), Columns: s.Columns}, Options{})
}

// csvSourceWithHeader returns a source of CSV files with header lines.
func csvSourceWithHeader(paths ...string) *pb.Source {
	return &pb.Source{Files: paths, Csv: &pb.Csv{Header: new(true)}}
}

// wholeFileSplits returns one split for each whole fragment.
func wholeFileSplits(fragments []*workpb.Fragment) []*workpb.Split {
	var splits []*workpb.Split
	for i, f := range fragments {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.Extent, Source: f})
	}
	return splits
}

// readPart reads the text of a part.
func readPart(t testing.TB, p processor.Part) (string, error) {
	t.Helper()
	in, err := p.OpenText(t.Context())
	if err != nil {
		return "", err
	}
	defer in.Close()
	b, err := io.ReadAll(in)
	return string(b), err
}

// failureClass returns the class of a failure, or unspecified if err is not a failure.
func failureClass(err error) pb.OutcomeClass {
	var f *processor.Failure
	if errors.As(err, &f) {
		return f.Class
	}
	return pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED
}

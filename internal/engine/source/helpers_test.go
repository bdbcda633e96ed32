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

// write makes a file below a test's folder.
func write(t testing.TB, path, text string) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

// planned lists and sniffs a source as a planner does.
func planned(t testing.TB, src *pb.Source) ([]*workpb.Fragment, *Sniffed) {
	t.Helper()
	fragments, s, err := plan(t, src)
	if err != nil {
		t.Fatal(err)
	}
	return fragments, s
}

func plan(t testing.TB, src *pb.Source) ([]*workpb.Fragment, *Sniffed, error) {
	t.Helper()
	fragments, err := ListNames(t.Context(), src, Options{})
	if err != nil {
		return nil, nil, err
	}
	s, err := Sniff(t.Context(), src, fragments, Options{})
	return fragments, s, err
}

func files(paths ...string) *pb.Source { return &pb.Source{Files: paths} }

// readerOf returns a reader for a source, with the CSV options that the source states.
func readerOf(src *pb.Source, s *Sniffed) *Reader {
	return NewReader(src, &workpb.Plan{Format: s.Format, Csv: src.GetCsv(), Columns: s.Columns}, Options{})
}

// headed returns a source of CSV files with header lines.
func headed(paths ...string) *pb.Source {
	return &pb.Source{Files: paths, Csv: &pb.Csv{Header: new(true)}}
}

// wholes returns one split for each whole fragment.
func wholes(fragments []*workpb.Fragment) []*workpb.Split {
	var splits []*workpb.Split
	for i, f := range fragments {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.Extent, Source: f})
	}
	return splits
}

// readPart reads the text of a part.
func readPart(t testing.TB, p processor.Part) (string, error) {
	t.Helper()
	in, err := p.Open(t.Context())
	if err != nil {
		return "", err
	}
	defer in.Close()
	b, err := io.ReadAll(in)
	return string(b), err
}

// class returns the class of a failure, or unspecified if err is not a failure.
func class(err error) pb.OutcomeClass {
	var f *processor.Failure
	if errors.As(err, &f) {
		return f.Class
	}
	return pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED
}

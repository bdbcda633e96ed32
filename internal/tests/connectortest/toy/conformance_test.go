package toy_test

import (
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/connectortest"
	_ "github.com/millrace/millrace/internal/tests/connectortest/toy" // the one import
)

func sourceAt(url string) *pb.Source { return &pb.Source{Files: []string{url}} }

func sinkAt(url string) *pb.Sink { return &pb.Sink{Url: &pb.UrlSink{Url: url}} }

// newTable creates a table with the given rows, and returns its URL.
func newTable(t testing.TB, rows ...connectortest.Row) string {
	url := "toy://" + filepath.Join(t.TempDir(), "table")
	connectortest.WriteRows(t, sinkAt(url), rows)
	return url
}

func TestConformance_Source(t *testing.T) {
	connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
		url := newTable(t)
		return connectortest.Source{Spec: sourceAt(url), Append: func(rows []connectortest.Row) error {
			connectortest.WriteRows(t, sinkAt(url), rows)
			return nil
		}}
	})
}

func TestConformance_Sink(t *testing.T) {
	connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
		url := newTable(t)
		return connectortest.Sink{Spec: sinkAt(url), ReadCommitted: func() ([]connectortest.Row, error) {
			return connectortest.ReadRows(t, sourceAt(url)), nil
		}}
	})
}

package lakehouse

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/connectortest"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

func TestConformance_Delta(t *testing.T) {
	longtest.Skip(t)
	runConformanceSuite(t, pb.Format_FORMAT_DELTA, func(t testing.TB) string { return filepath.Join(t.TempDir(), "t") })
}

func TestConformance_Iceberg(t *testing.T) {
	longtest.Skip(t)
	catalog, err := testservers.StartIceberg(t.TempDir())
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	defer catalog.Close()
	count := 0
	runConformanceSuite(t, pb.Format_FORMAT_UNSPECIFIED, func(testing.TB) string {
		count++
		return fmt.Sprintf("iceberg://%s/suite/t%d", catalog.Address, count)
	})
}

// runConformanceSuite runs the suite with tables that the connector both writes and reads. Package
// internal/tests/tables compares these with other writers and readers.
func runConformanceSuite(t *testing.T, format pb.Format, newName func(testing.TB) string) {
	sinkOf := func(name string) *pb.Sink {
		return &pb.Sink{Format: format, Files: &pb.FileSink{Folder: name, IfExists: pb.IfExists_IF_EXISTS_APPEND}}
	}
	connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
		name := newName(t)
		connectortest.WriteRows(t, sinkOf(name), nil)
		return connectortest.Source{Spec: &pb.Source{Files: []string{name}}, Append: func(rows []connectortest.Row) error {
			connectortest.WriteRows(t, sinkOf(name), rows)
			return nil
		}}
	})
	connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
		name := newName(t)
		return connectortest.Sink{Spec: sinkOf(name), ReadCommitted: func() ([]connectortest.Row, error) {
			job := &workpb.JobContext{Spec: &pb.JobSpec{Sink: sinkOf(name)}}
			if table, _, err := newTestSink(job).Describe(t.Context()); table.GetId() == "" {
				return nil, err
			}
			return connectortest.ReadRows(t, &pb.Source{Files: []string{name}}), nil
		}}
	})
}

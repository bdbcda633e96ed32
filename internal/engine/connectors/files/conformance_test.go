package files

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/connectortest"
)

// The input is a folder that gains files, or one file that grows.
func TestConformance_Source(t *testing.T) {
	for name, step := range map[string]int{"new files": 1, "one file": 0} {
		t.Run(name, func(t *testing.T) {
			connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
				folder := t.TempDir()
				number := 0
				add := func(rows []connectortest.Row) error {
					defer func() { number += step }()
					return appendLines(filepath.Join(folder, fmt.Sprintf("%d.jsonl", number)), rows)
				}
				if err := add(nil); err != nil {
					t.Fatal(err)
				}
				return connectortest.Source{Spec: &pb.Source{Files: []string{folder}}, Append: add}
			})
		})
	}
}

func appendLines(path string, rows []connectortest.Row) error {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	var text []byte
	for _, row := range rows {
		text = fmt.Appendln(text, row)
	}
	_, err = file.Write(text)
	return errors.Join(err, file.Close())
}

// A new folder appears by one rename, and an existing one gets its files one by one.
func TestConformance_Sink(t *testing.T) {
	for name, below := range map[string]string{"new folder": "out", "existing folder": ""} {
		t.Run(name, func(t *testing.T) {
			connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
				folder := filepath.Join(t.TempDir(), below)
				return connectortest.Sink{
					Spec:          &pb.Sink{Format: pb.Format_FORMAT_JSON, Files: &pb.FileSink{Folder: folder}},
					ReadCommitted: func() ([]connectortest.Row, error) { return readParts(folder) },
				}
			})
		})
	}
}

func readParts(folder string) ([]connectortest.Row, error) {
	paths, err := filepath.Glob(filepath.Join(folder, "part-*"))
	var all []byte
	for _, path := range paths {
		text, failed := os.ReadFile(path)
		all = append(all, text...)
		err = errors.Join(err, failed)
	}
	rows, failed := connectortest.ParseJSONRows(all)
	return rows, errors.Join(err, failed)
}

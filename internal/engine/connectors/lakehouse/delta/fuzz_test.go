package delta

import (
	"bytes"
	"encoding/binary"
	"maps"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

// exerciseTable reads a table in every way, and also writes to it if writes is true. Each step must either work, or
// fail with a fatal error.
func exerciseTable(t *testing.T, m *memoryStorage, writes bool) {
	check := func(files []*lake.DataFile, err error) bool {
		if got := formatOutcome(nil, err); strings.HasPrefix(got, "failed: ") {
			t.Fatal(got)
		}
		for _, file := range files {
			paths := []string{file.Path}
			for _, d := range file.Deletes {
				if _, _ = ReadDeletedRows(t.Context(), m, d); d.InlineVector == nil {
					paths = append(paths, d.Path)
				}
			}
			for _, path := range paths {
				if !strings.HasPrefix(path, folder+"/") || strings.Contains(path+"/", "/../") {
					t.Fatalf("%q is outside the table", path)
				}
			}
		}
		return err == nil
	}
	table := Open(m, folder)
	s, err := table.Snapshot(t.Context(), lake.SnapshotSelector{})
	if !check(nil, err) {
		return
	}
	check(appendedAfter(t.Context(), table, s.Version-1, s))
	files, err := collectFiles(table.Files(t.Context(), s))
	if !check(files, err) || !writes {
		return
	}
	must.Get(table.writeCheckpoint(t.Context(), table.latestState))
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), formatOutcome(files, nil))
	check(nil, table.Commit(t.Context(), &lake.Change{WriterName: "fuzzer", BaseSnapshot: s, ReplaceScope: lake.ReplacesAll}))
}

func FuzzCommits(f *testing.F) {
	for _, c := range logCases {
		f.Add([]byte(c.commits[0]), []byte(append(c.commits[1:], "{}")[0]))
	}
	for _, name := range sparkTables {
		m := loadSparkTable(name)
		f.Add(m.files[log+commitFileName(0)], m.files[log+commitFileName(1)])
	}
	f.Fuzz(func(t *testing.T, first, second []byte) {
		exerciseTable(t, storageWithCommits(string(first), string(second)), true)
	})
}

// FuzzCheckpoint overwrites a few bytes instead of inserting them, because nearly every insertion would only break
// the file's offsets.
func FuzzCheckpoint(f *testing.F) {
	ours := storageWithCommits(createTableJSON+withJSONMembers(addJSON("a"), vectorA)+addJSON("b"), removeJSON("b"))
	table := Open(ours, folder)
	must.Get(table.writeCheckpoint(f.Context(), must.Get(table.loadLatest(f.Context()))))
	tables := []*memoryStorage{ours, loadSparkTable("vectors"), loadSparkTable("types"), loadSparkTable("sidecars"), loadSparkTable("sidecars")}
	parts := []string{".checkpoint.", ".checkpoint.", ".checkpoint.", ".checkpoint.", "_sidecars/"}
	for i := range uint8(len(tables)) {
		f.Add(i, uint16(0), []byte{})
		f.Add(i, uint16(300), []byte{0xFF, 0xFF, 0xFF, 0x7F})
	}
	f.Fuzz(func(t *testing.T, which uint8, fromEnd uint16, patch []byte) {
		i, m := int(which)%len(tables), storageWithCommits()
		maps.Copy(m.files, tables[i].files)
		content := bytes.Clone(m.files[m.findPathContaining(parts[i])])
		m.files[m.findPathContaining(parts[i])] = content
		copy(content[len(content)-1-int(fromEnd)%len(content):], patch)
		exerciseTable(t, m, false)
	})
}

func FuzzVector(f *testing.F) {
	m := loadSparkTable("vectors")
	for _, file := range must.Get(filesAt(f, m, lake.SnapshotSelector{})) {
		for _, d := range file.Deletes {
			f.Add(m.files[d.Path][d.Offset+4 : d.Offset+d.Length-4])
		}
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		rows, err := ReadDeletedRows(t.Context(), nil, lake.DeletedRowsRef{InlineVector: encoded, DeletedRowCount: -1})
		if err != nil {
			expectOutcome(t, formatOutcome(nil, err), "!is damaged")
		} else if !rows.IsEmpty() && rows.Rank(rows.Maximum()) != rows.GetCardinality() {
			t.Error("the rows are not in order")
		}
	})
}

// A footer that claims billions of child columns must be refused. Arrow's reader would allocate 32 GB for them,
// which ends the process.
func TestCheckpoint_RefusesFooterWithHugeChildCount(t *testing.T) {
	footer := []byte("\x15\x02\x19\x1c\x48\x01r\x15\xfe\xff\xff\xff\x0f\x00\x16\x00\x19\x0c\x00")
	m := storageWithCommits()
	m.files[log+"00000000000000000000.checkpoint.parquet"] = append(binary.LittleEndian.AppendUint32(append([]byte("PAR1"), footer...), uint32(len(footer))), "PAR1"...)
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), "!its footer is damaged")
}

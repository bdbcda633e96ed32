package stream

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/streaming"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func bareKeeper() *keeper {
	return newKeeper(&workpb.StreamStep{}, &workpb.JobContext{Spec: &pb.JobSpec{Follow: &pb.Follow{}}, Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES}})
}

func TestMarksDoNotGrowWithIdleFiles(t *testing.T) {
	k := bareKeeper()
	var before []byte
	// With 6,000 moved files the changes don't fit into a head.
	for _, moved := range []int{8000, 1, 2, 6000, 1} {
		k.Epoch++
		for i := range moved {
			k.pass([]sources.Piece{{Fragment: fmt.Sprintf("%040d", i), To: int64(k.Epoch)}})
		}
		k.ends, k.moved = append(k.ends, end{Epoch: k.Epoch, Positions: k.moved, Ended: 0}), sources.Positions{}
		data, err := k.marked()
		if err != nil {
			t.Fatal(err)
		}
		head, base := sink.SplitMark(data)
		if len(head) > 1000 || moved <= 2 && !bytes.Equal(base, before) {
			t.Errorf("epoch %d: the head has %d bytes, or the base has changed", k.Epoch, len(head))
		}
		before = base
		if m, err := decodeMark(data); err != nil || m.Epoch != k.Epoch || !maps.Equal(m.Positions, k.Positions) || !reflect.DeepEqual(m.Ends, k.ends) {
			t.Fatalf("epoch %d: the decoded mark differs: %v", k.Epoch, err)
		}
	}
}

// A changed byte in the note of a file sink would lose or repeat records.
func TestAChangedByteNeverChangesAMark(t *testing.T) {
	folder := t.TempDir()
	all, err := roots.Open([]string{folder})
	if err != nil {
		t.Fatal(err)
	}
	open := func() *streaming.Files {
		return &streaming.Files{Roots: all, To: &pb.FileSink{Folder: folder}, Format: pb.Format_FORMAT_CSV, Job: "j"}
	}
	last := func() (*mark, error) {
		data, err := open().Last(t.Context())
		if err != nil || len(data) == 0 {
			return nil, err
		}
		return decodeMark(data)
	}
	for i, files := range []int{1, 400} { // the second mark has a base
		k, to := bareKeeper(), open()
		for file := range files {
			k.Positions[fmt.Sprintf("%040d", file)] = 1234
		}
		k.sink = to
		_, err := to.Fence(t.Context())
		if err = cmp.Or(err, k.write(t.Context(), &sink.Results{Text: []byte("a\n")})); err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(folder, "_progress-j", "notes", fmt.Sprintf("%08d", i+1))
		note, errNote := os.ReadFile(path)
		want, err := last()
		if err != nil || errNote != nil {
			t.Fatal(err, errNote)
		}
		for at := range min(len(note), 500) {
			changed := bytes.Clone(note)
			changed[at] ^= 1
			if err := os.WriteFile(path, changed, 0o600); err != nil {
				t.Fatal(err)
			}
			if got, err := last(); err == nil {
				t.Fatalf("the change of byte %d is not noticed (the mark is the same: %v): %.500s", at, reflect.DeepEqual(got, want), changed)
			}
		}
		if err := os.WriteFile(path, note, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestDeletedFilesAreForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		folder, k := t.TempDir(), bareKeeper()
		if err := os.WriteFile(filepath.Join(folder, "log"), []byte("line\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		k.Positions = sources.Positions{"deleted": 1, "deleted~1": 1, "topic/0": 1}
		if err := k.open(nil); err != nil {
			t.Fatal(err)
		}
		k.read(&sources.Files{Source: &pb.Source{Files: []string{folder}}, Ends: true})
		<-k.done
		k.pass(k.buffer.Take(100, time.Now(), nil))
		for _, want := range []int{4, 4, 2} {
			k.tick()
			if err := k.save(t.Context(), io.Discard); err != nil || len(k.Positions) != want {
				t.Errorf("positions %v, want %d: %v", k.Positions, want, err)
			}
			<-time.After(forgetAfter / 2)
		}
		if len(k.clock.Highs)+len(k.Missing) > 0 {
			t.Errorf("the checkpoint still has %v and %v", k.clock.Highs, k.Missing)
		}
	})
}

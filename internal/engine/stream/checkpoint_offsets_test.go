package stream

import (
	"bytes"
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
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func bareDriver() *driver {
	return newDriver(&workpb.StreamStep{}, &workpb.JobContext{Spec: &pb.JobSpec{Follow: &pb.Follow{}}, Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES}})
}

func TestOffsets_DoNotGrowWithIdleFiles(t *testing.T) {
	k := bareDriver()
	var before []byte
	// When the positions of 6,000 files change, the changes don't fit into the head of the committed offsets.
	for _, moved := range []int{8000, 1, 2, 6000, 1} {
		k.Epoch++
		for i := range moved {
			k.advancePositions([]sources.Chunk{{Fragment: fmt.Sprintf("%040d", i), To: int64(k.Epoch)}})
		}
		k.closeHistory, k.positionsSinceLastClose = append(k.closeHistory, windowClose{Epoch: k.Epoch, Positions: k.positionsSinceLastClose, ClosedBefore: 0}), sources.Positions{}
		data, err := k.encodeOffsets()
		if err != nil {
			t.Fatal(err)
		}
		head, base := sink.SplitOffsets(data)
		if len(head) > 1000 || moved <= 2 && !bytes.Equal(base, before) {
			t.Errorf("epoch %d: the head has %d bytes, or the base has changed", k.Epoch, len(head))
		}
		before = base
		if m, err := decodeOffsets(data); err != nil || m.Epoch != k.Epoch || !maps.Equal(m.Positions, k.Positions) || !reflect.DeepEqual(m.WindowCloses, k.closeHistory) {
			t.Fatalf("epoch %d: the decoded offsets differ: %v", k.Epoch, err)
		}
	}
}

// Corrupt committed offsets must not be accepted, because the stream would then lose or repeat records.
func TestOffsets_CorruptionIsDetected(t *testing.T) {
	for _, files := range []int{1, 400} { // with 400 files, the committed offsets are large enough to have a base
		k := bareDriver()
		for file := range files {
			k.Positions[fmt.Sprintf("%040d", file)] = 1234
		}
		data, err := k.encodeOffsets()
		if _, errDecode := decodeOffsets(data); err != nil || errDecode != nil {
			t.Fatal(err, errDecode)
		}
		for at := range min(len(data), 500) {
			changed := bytes.Clone(data)
			changed[at] ^= 1
			if _, err := decodeOffsets(changed); err == nil {
				t.Fatalf("the change of byte %d is not noticed: %.500s", at, changed)
			}
		}
	}
}

func TestOffsets_DeletedFilesAreForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		folder, k := t.TempDir(), bareDriver()
		if err := os.WriteFile(filepath.Join(folder, "log"), []byte("line\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		k.Positions = sources.Positions{"deleted": 1, "deleted~1": 1, "topic/0": 1}
		if err := k.open(nil); err != nil {
			t.Fatal(err)
		}
		k.startReading(&sources.FileSource{Spec: &pb.Source{Files: []string{folder}}, IsFinite: true})
		<-k.readDone
		k.advancePositions(k.inputBuffer.Take(100, time.Now(), nil))
		for _, want := range []int{4, 4, 2} {
			k.updateIdleFragments()
			if err := k.writeCheckpoint(t.Context(), io.Discard); err != nil || len(k.Positions) != want {
				t.Errorf("positions %v, want %d: %v", k.Positions, want, err)
			}
			time.Sleep(deletedFileRetention / 2)
		}
		if len(k.watermarks.MaxEventTimes)+len(k.FileDeletedAt) > 0 {
			t.Errorf("the checkpoint still has %v and %v", k.watermarks.MaxEventTimes, k.FileDeletedAt)
		}
	})
}

package attempt

import (
	"encoding/binary"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// compressingStore is a store whose outputs are compressed.
type compressingStore struct{ store.Store }

func (compressingStore) CrossesNetwork() bool { return true }

// newestCodec returns the highest codec number in the headers of an inline output.
func newestCodec(o *workpb.Output) (codec byte) {
	for data := o.GetInlineData(); len(data) > 0; data = data[jobdata.ChunkHeaderBytes+binary.BigEndian.Uint32(data[4:])&0xffffff:] {
		codec = max(codec, data[4])
	}
	return codec
}

func TestShuffleOutput_IsBitPacked(t *testing.T) {
	const packed = 2
	b := newRunnerFixture(t)
	b.Store = compressingStore{b.Store}
	b.produceKeyedOutput("x", make([]uint32, 2000)...) // defines the step
	c := newJobContext(functionStep("x"))
	c.Stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED

	produced := b.requireDone(b.runLease(c))
	merged := b.requireDone(b.runLease(c, withUpstreamInputs(pb.LeaseKind_LEASE_KIND_MERGE, produced, produced)))
	if newestCodec(produced) != packed || newestCodec(merged) != packed {
		t.Errorf("a batch wrote the codec %d and a merge %d, want %d", newestCodec(produced), newestCodec(merged), packed)
	}
}

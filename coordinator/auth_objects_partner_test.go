package coordinator

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestShufflePartner_MayUploadOnlyItsOwnReplica(t *testing.T) {
	withCoordinator(t, Config{LeaseSigningKeys: staticLeaseKeys("key")}, func(w *testCoordinator) {
		attach := func(name string) *fakeWorker {
			f := w.openSession()
			f.handshake(&workpb.Attach{
				ProtocolVersion: protocol.Version, Worker: name, Session: 1, Slots: 1, Processors: []string{"sql"}, ExchangeAddress: "10.0.0.1:1",
			})
			return f
		}
		producer := attach("producer")
		attach("partner")
		must.Get(w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.Stages[0].Processor = &pb.Stage_Sql{Sql: "FROM input"} }), ""))
		shuffling := newPlan(2)
		shuffling.Stages = slices.Concat(shuffling.Stages, newPlan(2).Stages)
		shuffling.Stages[0].Output = workpb.OutputKind_OUTPUT_KIND_KEYED
		producer.sendCredit(3)
		producer.reportPlan(shuffling)
		lease := producer.nextGrant()
		object := jobdata.OutputName(lease.Range, lease.Fence)
		check := func(worker string, op remote.Op, object string) error {
			return w.c.AuthorizeHostStoreAccess(w.ctx, op, object, &workpb.LeaseProof{Worker: worker, Range: lease.Range})
		}
		w.wantError("before the report", check("partner", remote.OpCreate, object), api.Forbidden)

		done := newOutcome(lease, "")
		done.Output = &workpb.Output{Object: object, ShuffleServer: &workpb.ShuffleServer{Address: "10.0.0.2:1"}, Partner: lease.Partner}
		producer.report(done)
		producer.nextGrant()
		must.OK(w, check("partner", remote.OpCreate, object))
		w.wantError("another worker", check("producer", remote.OpCreate, object), api.Forbidden)
		w.wantError("another object", check("partner", remote.OpCreate, object+"0"), api.Forbidden)
		w.wantError("a deletion", check("partner", remote.OpDelete, object), api.Forbidden)
	})
}

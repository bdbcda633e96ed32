package admission

import (
	"bytes"
	"context"
	"crypto/rand"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

// withStoreService runs a test with a server that has memory for four uploads with large chunks.
func withStoreService(t *testing.T, test func(*testing.T, *gatedServer)) {
	withGatedServer(t, 8*largeChunkReservationBytes, func(t *testing.T, g *gatedServer) {
		permitAll := func(context.Context, remote.Op, string, *workpb.LeaseProof) error { return nil }
		remote.RegisterServer(g.gate.NewRegistrar(g.server), store.NewMemory(), permitAll, nil, nil)
		test(t, g)
	})
}

// startUpload opens an upload, and sends one chunk after a delay.
func startUpload(t *testing.T, conn *grpc.ClientConn, delay time.Duration, size int) workpb.StoreService_CreateObjectClient {
	stream := must.Get(workpb.NewStoreServiceClient(conn).CreateObject(t.Context()))
	time.Sleep(delay) // on the fake clock
	must.OK(t, stream.Send(&workpb.CreateObjectRequest{Name: "jobs/1/" + rand.Text(), Data: make([]byte, size)}))
	return stream
}

func wantReservations(t *testing.T, g *gatedServer, want int64) {
	t.Helper()
	if got := usageWhenIdle(g.gate.largeUploadChunkMemory) / largeChunkReservationBytes; got != want {
		t.Errorf("%d uploads may send large chunks, want %d", got, want)
	}
}

func TestLargeChunks_FrozenUploadsDoNotBlockOthers(t *testing.T) {
	withStoreService(t, func(t *testing.T, g *gatedServer) {
		var frozen []*grpc.ClientConn
		for host, reservations := range []int64{2, 3, 4, 4} {
			frozen = append(frozen, g.dial(byte(host)))
			for range 5 {
				startUpload(t, frozen[host], 0, remote.SmallChunkBytes)
			}
			wantReservations(t, g, reservations)
		}
		if usageWhenIdle(g.gate.openCallMemory)+usageWhenIdle(g.gate.requestReadPermits)+usageWhenIdle(g.gate.largeMessageMemory) > 0 {
			t.Error("uploads are charged to the budgets of clients")
		}

		healthy := g.dial(9)
		objects := remote.NewClient(t.TempDir(), remote.WrapClientConn(healthy, ""))
		must.OK(t, objects.Create(t.Context(), "jobs/1/o", bytes.NewReader(make([]byte, 5<<20))))

		running := startUpload(t, healthy, 0, remote.SmallChunkBytes)
		wantReservations(t, g, 4)
		for _, conn := range frozen {
			conn.Close()
		}
		wantReservations(t, g, 0)
		must.OK(t, running.Send(&workpb.CreateObjectRequest{Data: make([]byte, remote.SmallChunkBytes)}))
		wantReservations(t, g, 1)
		must.Get(running.CloseAndRecv())
		wantReservations(t, g, 0)
	})
}

func TestLargeChunks_NotOfferedToSmallOrSlowUploads(t *testing.T) {
	withStoreService(t, func(t *testing.T, g *gatedServer) {
		startUpload(t, g.dial(1), 0, 100_000)
		startUpload(t, g.dial(2), 4*time.Second, remote.SmallChunkBytes) // 500 kbit/s
		wantReservations(t, g, 0)
	})
}

func TestLargeChunks_RefusedUnlessServerAllowedThem(t *testing.T) {
	withStoreService(t, func(t *testing.T, g *gatedServer) {
		_, err := startUpload(t, g.dial(1), 0, remote.LargeChunkBytes).CloseAndRecv()
		wantError(t, "a large first chunk", err, api.Invalid, "at most")
	})
}

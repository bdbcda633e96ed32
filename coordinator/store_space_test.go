package coordinator

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// smallDiskStore is a store with the limits of a folder on a small disk.
type smallDiskStore struct{ store.Store }

var diskWriteMu sync.Mutex

const diskBytes, diskReserve, diskBlock = 4 << 20, 1 << 20, 4 << 10

func (d smallDiskStore) Spare() int64 {
	spare := int64(diskBytes - diskReserve)
	for object := range d.List(context.Background(), "", "") {
		spare -= object.Size + diskBlock
	}
	return spare
}

func (d smallDiskStore) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	// Serialize the writes. Otherwise log entries could use up the free space between a snapshot's check for space
	// and its write.
	diskWriteMu.Lock()
	defer diskWriteMu.Unlock()
	needs := int64(len(data))
	if strings.Contains(name, "snapshot") {
		needs += min(needs, diskReserve)
	}
	if needs > d.Spare()+diskReserve {
		return syscall.ENOSPC
	}
	return d.Store.Create(ctx, name, bytes.NewReader(data))
}

func TestFullStore_RefusesOnlyNewSubmissions(t *testing.T) {
	withCoordinator(t, durableConfig(smallDiskStore{store.NewMemory()}, firstAddress), func(w *testCoordinator) {
		large := newSpec(func(s *pb.JobSpec) { s.Source = &pb.Source{Records: []string{strings.Repeat("x", 200<<10)}} })
		var err error
		for i := 0; err == nil; i++ {
			_, err = w.client.Submit(w.ctx, large, fmt.Sprint(i))
		}
		w.wantError("a submission", err, api.Full)
		// This job already exists, so the repeated submission succeeds.
		_, err = w.client.Submit(w.ctx, large, "0")
		must.OK(w, err)
		jobs, err := w.client.List(w.ctx, 0)
		must.OK(w, err)
		for _, job := range jobs {
			_, err = w.client.Cancel(w.ctx, job.GetId(), "")
			must.OK(w, err)
			must.OK(w, w.client.Remove(w.ctx, job.GetId()))
		}
		time.Sleep(10 * time.Second)
		_, err = w.client.Submit(w.ctx, large, "")
		must.OK(w, err)
	})
}

// Every call writes a log entry, which takes a block of the disk. Even many calls must not use up the space that
// is reserved for the log.
func TestFullStore_CallsDoNotUseUpSpaceReservedForLog(t *testing.T) {
	withCoordinator(t, durableConfig(smallDiskStore{store.NewMemory()}, firstAddress), func(w *testCoordinator) {
		must.OK(w, w.store.Create(w.ctx, "other", bytes.NewReader(make([]byte, diskBytes-diskReserve))))
		for range 2 * diskReserve / diskBlock {
			_, err := w.client.List(w.ctx, 0)
			must.OK(w, err)
			time.Sleep(time.Millisecond)
		}
	})
}

package server

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/storage/store"
)

// fullStore simulates a full store, which has room only for the log.
type fullStore struct{ store.Store }

func (f fullStore) Create(ctx context.Context, name string, content io.Reader) error {
	if !strings.HasPrefix(name, "log/") {
		return syscall.ENOSPC
	}
	return f.Store.Create(ctx, name, content)
}

func openFullStore(_ context.Context, folder string) (store.Store, error) {
	opened, err := store.OpenFolder(folder)
	return fullStore{opened}, err
}

func TestStartup_RefusesTLSStoreWithoutTLS(t *testing.T) {
	original, backup := t.TempDir(), t.TempDir()
	s, dir := startWithTLS(t, func(c *Config) { c.StoreURL, c.OpenStore = original, openFullStore })
	_, err := api.NewClient(dialAs(t, s, dir, map[string]identity.Role{"ann": identity.Client})["ann"]).List(testContext(t), 0)
	noError(t, err)
	if report, err := coordinator.CheckStore(testContext(t), s.store); err != nil || len(report.Findings) > 0 {
		t.Errorf("Check: got %v, %v, want no findings", report.Findings, err)
	}
	noError(t, os.CopyFS(filepath.Join(backup, "log"), os.DirFS(filepath.Join(original, "log"))))
	c := loopbackConfig()
	for what, folder := range map[string]string{"the store": original, "a backup": backup} {
		c.StoreURL, c.OpenStore = folder, openFullStore
		if _, err := New(c); err == nil || !strings.Contains(err.Error(), "--insecure") {
			t.Errorf("%s without TLS: got %v, want an error that names --insecure", what, err)
		}
	}
	c.StoreURL, c.Insecure = backup, true
	startServer(t, c)
}

func TestStartup_RefusesAdvertisedAddressInUse(t *testing.T) {
	c := loopbackConfig()
	c.StoreURL = t.TempDir()
	first, stop := startServer(t, c)
	if _, err := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials())).List(testContext(t), 0); err != nil {
		t.Fatal(err)
	}
	c.AdvertiseAddr = first.Addr()
	if _, err := New(c); err == nil || !strings.Contains(err.Error(), "--advertise") {
		t.Fatalf("the second coordinator: got %v, want an error that names --advertise", err)
	}
	stop()
	c.AdvertiseAddr = "127.0.0.1:1" // no coordinator answers there, as after a crash
	startServer(t, c)
}

type noFreeSpaceStore struct{ store.Store }

func (noFreeSpaceStore) Spare() int64 { return 0 }

func TestLogLatencyStore_ForwardsFreeSpace(t *testing.T) {
	if got := store.BytesAboveLogReserve(logLatencyStore{Store: noFreeSpaceStore{}}); got != 0 {
		t.Errorf("a full store has %d bytes to spare", got)
	}
}

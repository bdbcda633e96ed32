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

func openFull(_ context.Context, folder string) (store.Store, error) {
	opened, err := store.OpenFolder(folder)
	return fullStore{opened}, err
}

func TestASecuredStoreStaysSecured(t *testing.T) {
	original, backup := t.TempDir(), t.TempDir()
	s, dir := startSecured(t, func(c *Config) { c.Store, c.OpenStore = original, openFull })
	_, err := api.NewClient(dialAs(t, s, dir, map[string]identity.Role{"ann": identity.Client})["ann"]).List(testContext(t), 0)
	noError(t, err)
	if report, err := coordinator.Check(testContext(t), s.store); err != nil || len(report.Findings) > 0 {
		t.Errorf("Check: got %v, %v, want no findings", report.Findings, err)
	}
	noError(t, os.CopyFS(filepath.Join(backup, "log"), os.DirFS(filepath.Join(original, "log"))))
	c := loopback()
	for what, folder := range map[string]string{"the store": original, "a backup": backup} {
		c.Store, c.OpenStore = folder, openFull
		if _, err := New(c); err == nil || !strings.Contains(err.Error(), "--insecure") {
			t.Errorf("%s without TLS: got %v, want an error that names --insecure", what, err)
		}
	}
	c.Store, c.Insecure = backup, true
	start(t, c)
}

func TestTwoCoordinatorsWithOneAddress(t *testing.T) {
	c := loopback()
	c.Store = t.TempDir()
	first, stop := start(t, c)
	if _, err := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials())).List(testContext(t), 0); err != nil {
		t.Fatal(err)
	}
	c.Advertise = first.Addr()
	if _, err := New(c); err == nil || !strings.Contains(err.Error(), "--advertise") {
		t.Fatalf("the second coordinator: got %v, want an error that names --advertise", err)
	}
	stop()
	c.Advertise = "127.0.0.1:1" // no coordinator answers there, as after a crash
	start(t, c)
}

type noSpare struct{ store.Store }

func (noSpare) Spare() int64 { return 0 }

func TestTheServerPassesOnTheFreeSpace(t *testing.T) {
	if got := store.Spare(timed{Store: noSpare{}}); got != 0 {
		t.Errorf("a full store has %d bytes to spare", got)
	}
}

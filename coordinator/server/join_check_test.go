package server

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
)

func TestStartup_RefusesToJoinLeaderWithEmptyStore(t *testing.T) {
	leader, _ := startServer(t, loopbackConfig())
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	client, err := api.Dial(leader.ListenAddr())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := client.Bookmarks(ctx); err != nil { // only a leader answers
		t.Fatal(err)
	}
	c := loopbackConfig()
	c.StoreURL = filepath.Join(t.TempDir(), "store")
	c.JoinAddrs = []string{leader.GossipAddr()}
	second, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	if err := second.Run(ctx); err == nil || !strings.Contains(err.Error(), "give the leader's --store") {
		t.Errorf("got %v, want a refusal", err)
	}
	if entries, _ := os.ReadDir(filepath.Join(c.StoreURL, "log")); len(entries) > 0 {
		t.Errorf("it has begun a log, so its next start would lead: %v", entries)
	}
}

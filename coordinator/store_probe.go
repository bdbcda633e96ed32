package coordinator

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
)

// storeProbePrefix is the prefix of store probes.
const storeProbePrefix = "probe/"

// createStoreProbe creates the store probe. A worker that opens the store directly looks for this object to verify that
// it has the right store. createStoreProbe also deletes this coordinator's earlier probes. A failed write is retried in
// the background, and workers reach the store through the coordinator until it succeeds.
func (c *Coordinator) createStoreProbe(ctx context.Context) {
	if c.config.StoreURL == "" {
		return
	}
	ownPrefix := fmt.Sprintf("%s%x/", storeProbePrefix, sha256.Sum256([]byte(c.config.Address)))
	try := func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		name := ownPrefix + rand.Text()
		err := errors.Join(store.DeleteAll(ctx, c.config.Store, ownPrefix), c.config.Store.Create(ctx, name, strings.NewReader(name)))
		if err == nil {
			c.storeProbeName.Store(name)
		}
		return err
	}
	err := try(firstStoreProbeTimeout)
	if err == nil || ctx.Err() != nil {
		return
	}
	c.config.Logger.Warn("workers reach the store only through this coordinator, until it accepts a write", "error", err)
	c.goroutines.tryGo(func() {
		for pause := minStoreBackoff; try(storeProbeRetryTimeout) != nil; pause = min(2*pause, maxStoreBackoff) {
			select {
			case <-time.After(pause):
			case <-ctx.Done():
				return
			}
		}
		c.config.Logger.Info("the store has accepted a write, so workers may use it directly")
	})
}

// currentStoreProbe returns the name of the object that createStoreProbe has written, or "" if the object doesn't exist yet.
func (c *Coordinator) currentStoreProbe() string {
	name, _ := c.storeProbeName.Load().(string)
	return name
}

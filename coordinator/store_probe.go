package coordinator

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/storage/store"
)

// A worker can often open the store directly, which is faster than reaching it through the coordinator. However, the
// same URL may name a different store on the worker's machine, as a local path does. The coordinator therefore creates
// a store probe, which is an object with a random name, and a worker uses the store directly only if it finds that
// object.

const storeProbePrefix = "probe/"

const (
	// firstStoreProbeTimeout is the timeout of the first attempt to create the store probe, which blocks startup.
	firstStoreProbeTimeout = 5 * time.Second
	// storeProbeRetryTimeout is the timeout of later attempts.
	storeProbeRetryTimeout = time.Minute
)

// createStoreProbeObject creates the store probe. A failed write is retried in the background, and workers reach the
// store through the coordinator until it succeeds.
func (c *Coordinator) createStoreProbeObject(ctx context.Context) {
	if c.config.StoreURL == "" {
		return
	}
	err := c.writeStoreProbeObject(ctx, firstStoreProbeTimeout)
	if err == nil || ctx.Err() != nil {
		return
	}

	c.config.Logger.Warn("workers reach the store only through this coordinator, until it accepts a write", "error", err)
	c.goroutines.tryGo(func() {
		isAccepted := func() bool { return c.writeStoreProbeObject(ctx, storeProbeRetryTimeout) == nil }
		if err := sleep.Until(ctx, minStoreBackoff, maxStoreBackoff, isAccepted); err == nil {
			c.config.Logger.Info("the store has accepted a write, so workers may use it directly")
		}
	})
}

// writeStoreProbeObject makes one attempt to replace this coordinator's earlier probes with a new one.
func (c *Coordinator) writeStoreProbeObject(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ownPrefix := fmt.Sprintf("%s%x/", storeProbePrefix, sha256.Sum256([]byte(c.config.Address)))
	name := ownPrefix + rand.Text()

	deleteErr := store.DeleteAll(ctx, c.config.Store, ownPrefix)
	createErr := c.config.Store.Create(ctx, name, strings.NewReader(name))
	if err := errors.Join(deleteErr, createErr); err != nil {
		return err
	}
	c.storeProbeObjectName.Store(name)
	return nil
}

// currentStoreProbeObject returns the name of the object that createStoreProbeObject has written, or "" if the object
// doesn't exist yet.
func (c *Coordinator) currentStoreProbeObject() string {
	name, _ := c.storeProbeObjectName.Load().(string)
	return name
}

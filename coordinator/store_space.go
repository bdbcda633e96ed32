package coordinator

import (
	"errors"
	"syscall"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
)

var errStoreFull = rpc.Errorf(api.Full, "there is no room for this job in the coordinator's store (--store): "+
	"remove jobs (millrace cancel, then millrace rm), or free space on its disk")

func isDiskFullError(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// reserveStoreSpace reserves space in the store for a submission of the given size, and reports whether the submission
// fits. It leaves space for the log, and for other submissions that are not yet written. The caller must call
// release even if the submission doesn't fit.
func (c *Coordinator) reserveStoreSpace(bytes int) (fits bool, release func()) {
	totalReserved := c.reservedStoreBytes.Add(int64(bytes))
	fits = totalReserved <= store.BytesAboveLogReserve(c.config.Store)
	return fits, func() { c.reservedStoreBytes.Add(-int64(bytes)) }
}

// logStalledError returns the error for calls while the log can't be written.
func logStalledError(err error) error {
	if full, ok := errors.AsType[store.FullError](err); ok {
		return rpc.Errorf(api.Unavailable, "the store's disk is full (--store), so the coordinator can't write its log, and all jobs wait for room: %v", full)
	}
	return rpc.Errorf(api.Unavailable, "the coordinator's store fails: %v; try again later", err)
}

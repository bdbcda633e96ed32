package log

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// tlsMarkerObject is the name of an empty object that marks a log as belonging to a cluster with certificates. The
// object is stored next to the entries, so every backup includes it, and even a full store has room for it. The marker
// can't be a fact in the log, because a coordinator must check it before listening, even if the log is damaged.
const tlsMarkerObject = consensus.ObjectPrefix + "secured"

// RequiresTLS reports whether a coordinator with certificates has written to the log in a store.
func RequiresTLS(ctx context.Context, s store.Store) (bool, error) {
	for _, err := range s.List(ctx, tlsMarkerObject, "") {
		if err != nil {
			return false, fmt.Errorf("check whether the store needs certificates: %w", err)
		}
		return true, nil
	}
	return false, nil
}

// recordTLSRequirementInStore creates the object tlsMarkerObject, if this log still needs it.
func (e *storeOrderExecutor) recordTLSRequirementInStore(ctx context.Context) error {
	if !e.mustRecordTLSRequirement {
		return nil
	}

	err := e.store.Create(ctx, tlsMarkerObject, strings.NewReader(""))
	if err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	e.mustRecordTLSRequirement = false
	return nil
}

package log

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// securedMark is the name of an empty object that marks a log as belonging to a cluster with certificates. The
// object is stored next to the entries, so every backup includes it, and even a full store has room for it. The
// mark can't be a fact in the log, because a coordinator must check it before listening, even if the log is
// damaged.
const securedMark = consensus.Prefix + "secured"

// Secured reports whether a coordinator with certificates has written to the log in a store.
func Secured(ctx context.Context, s store.Store) (bool, error) {
	for _, err := range s.List(ctx, securedMark, "") {
		if err != nil {
			return false, fmt.Errorf("check whether the store needs certificates: %w", err)
		}
		return true, nil
	}
	return false, nil
}

// mark creates the object securedMark, if this log still needs it.
func (s *objects) mark(ctx context.Context) error {
	if !s.needsMark {
		return nil
	}
	if err := s.store.Create(ctx, securedMark, strings.NewReader("")); err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	s.needsMark = false
	return nil
}

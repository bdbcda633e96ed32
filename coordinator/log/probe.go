package log

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// CheckFormat returns an error if another version of Millrace has begun the log in a store. It reads only the log's
// first object, and changes nothing. It ignores damage and failures of the store, because the log's reader reports
// them.
func CheckFormat(ctx context.Context, s store.Store) error {
	for object, err := range s.List(ctx, consensus.Prefix, "") {
		if err != nil {
			return nil
		}
		if object.Name == securedMark {
			continue
		}
		data, _ := store.ReadAll(ctx, s, object.Name, 0, -1)
		if strings.HasPrefix(object.Name, consensus.SnapshotPrefix) {
			_, err = consensus.DecodeSnapshot(data)
		} else {
			_, err = consensus.DecodeEntry(data)
		}
		if errors.As(err, new(consensus.FormatError)) {
			return fmt.Errorf("the store's log can't be read, because %w: use that version; or start without its jobs, with another --store", err)
		}
		return nil
	}
	return nil
}

// Exists reports whether a coordinator has written to the log in a store.
func Exists(ctx context.Context, s store.Store) (bool, error) {
	for object, err := range s.List(ctx, consensus.Prefix, "") {
		if err != nil || object.Name != securedMark {
			return err == nil, err
		}
	}
	return false, nil
}

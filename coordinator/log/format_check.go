package log

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// CheckFormat returns an error if the log in a store begins in an unsupported format. It reads only the log's
// first object, and changes nothing. It ignores damage and failures of the store, because the log's reader reports
// them.
func CheckFormat(ctx context.Context, s store.Store) error {
	name, err := firstObjectName(ctx, s)
	if err != nil || name == "" {
		return nil
	}

	data, _ := store.ReadAll(ctx, s, name, 0, -1)
	if strings.HasPrefix(name, consensus.SnapshotPrefix) {
		_, err = consensus.DecodeSnapshot(data)
	} else {
		_, err = consensus.DecodeEntry(data)
	}
	return ExplainFormatError(err)
}

// ExplainFormatError returns an error for the operator if err is about an intact object in an unsupported format, and
// otherwise nil. After an upgrade, newer objects follow readable ones. They must not be reported as damage, because
// restoring a backup would needlessly lose jobs.
func ExplainFormatError(err error) error {
	if format, ok := errors.AsType[consensus.FormatError](err); ok {
		return fmt.Errorf("the store's log can't be read, because %w: use that version; or start without its jobs, with another --store", format)
	}
	return nil
}

// Exists reports whether a coordinator has written to the log in a store.
func Exists(ctx context.Context, s store.Store) (bool, error) {
	name, err := firstObjectName(ctx, s)
	return name != "", err
}

// firstObjectName returns the name of the log's oldest entry, or else of its oldest snapshot, or else "".
func firstObjectName(ctx context.Context, s store.Store) (string, error) {
	for object, err := range s.List(ctx, consensus.ObjectPrefix, "") {
		if err != nil {
			return "", err
		}
		if object.Name != tlsMarkerObject {
			return object.Name, nil
		}
	}
	return "", nil
}

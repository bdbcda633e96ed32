//go:build !linux

package box

import "errors"

// withOwnSockets fails, because only Linux has abstract sockets and sandboxes.
func withOwnSockets(func() error) error { return errors.ErrUnsupported }

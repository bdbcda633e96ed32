//go:build !linux

package sandbox

import "errors"

// withIsolatedAbstractSockets fails, because only Linux has abstract sockets and sandboxes.
func withIsolatedAbstractSockets(func() error) error { return errors.ErrUnsupported }

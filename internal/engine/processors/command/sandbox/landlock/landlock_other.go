//go:build !linux || !(amd64 || arm64)

package landlock

import (
	"errors"
	"os"

	"golang.org/x/net/bpf"
)

// Version returns 0, because this package supports only Linux on x86-64 and arm64.
func Version() int { return 0 }

// NewRuleset fails on this system.
func NewRuleset([]Grant) (*os.File, error) { return nil, errors.ErrUnsupported }

// SeccompRules returns no rules on this system.
func SeccompRules() []bpf.Instruction { return nil }

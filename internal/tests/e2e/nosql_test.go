//go:build !cgo

package e2e

const hasSQL = false

//go:build !linux

package dataroots

// Folders have identities only on Linux.

func isOnLocalFS(string) bool { return false }

func bootID() string { return "" }

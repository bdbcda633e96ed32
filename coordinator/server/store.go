package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"

	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/store"
)

// openStore opens the store or its default folder, and tests that it can hold a log.
func (s *Server) openStore() (err error) {
	switch {
	case s.config.StoreURL == "":
		err = s.createDefaultStoreDir()
	case !location.IsURL(s.config.StoreURL):
		s.config.StoreURL, err = filepath.Abs(s.config.StoreURL) // workers may open it from another directory
	}
	if err != nil {
		return err
	}

	// A temporary store is new and empty, so it needs none of the checks below.
	if s.tempStoreDir != "" {
		folder, err := store.OpenFolderWithoutSync(s.tempStoreDir)
		if err != nil {
			return err
		}
		s.store = folder
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), openStoreTimeout)
	defer cancel()
	opened, err := s.config.OpenStore(ctx, s.config.StoreURL)
	if err != nil {
		return err
	}
	s.store = opened

	if err := log.CheckFormat(ctx, s.store); err != nil {
		return fmt.Errorf("%s: %w", location.Redacted(s.config.StoreURL), err)
	}
	if err := s.checkStoreTLSRequirement(ctx); err != nil {
		return err
	}
	if err := store.CheckGuarantees(ctx, s.store); err != nil {
		if errors.Is(err, store.ErrUnsuitable) {
			return err
		}
		// The error may be temporary, so only log it and start anyway.
		s.config.Logger.Warn("the store could not be tested", "error", err)
	}
	return nil
}

func (s *Server) createDefaultStoreDir() error {
	_, port, err := net.SplitHostPort(s.config.ListenAddr)
	// With port 0, the real port differs at each start, so a folder can't be named after it. Use a temporary folder.
	if err == nil && port == "0" {
		s.tempStoreDir, err = os.MkdirTemp("", "millrace-coordinator-")
		s.config.StoreURL = s.tempStoreDir
		return err
	}

	s.config.StoreURL, err = store.MakeStateFolder(port)
	if err != nil {
		return fmt.Errorf("there is no default folder for the store: %w; set --store", err)
	}
	return nil
}

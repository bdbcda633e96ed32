package reader

func (b *builder) appendTime(text []byte) bool { return false }

func (b *builder) wider(value []byte) string { return "" }

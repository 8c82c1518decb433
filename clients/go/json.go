package kv

import (
	"context"
	"encoding/json"
	"fmt"
)

// GetJSON reads a value written by [PutJSON] or [UpdateJSON]. It returns T's zero value if the key is absent.
func GetJSON[T any](ctx context.Context, c *Client, key string) (value T, found Found, err error) {
	found, err = c.Get(ctx, key)
	if err != nil || found.Absent() {
		return value, found, err
	}
	text, err := found.Value()
	if err == nil {
		err = decode(key, text, &value)
	}
	return value, found, err
}

// PutJSON encodes a value as JSON and writes it with [Client.Put].
func PutJSON[T any](ctx context.Context, c *Client, key string, value T, options ...WriteOption) (Found, error) {
	text, err := json.Marshal(value)
	if err != nil {
		return Found{}, err
	}
	return c.Put(ctx, key, text, options...)
}

// UpdateJSON is [Client.Update] for JSON values. It returns the final value.
func UpdateJSON[T any](
	ctx context.Context, c *Client, key string, merge func(all []T) (T, error), options ...WriteOption,
) (merged T, err error) {
	found, err := c.Update(ctx, key, func(texts [][]byte) ([]byte, error) {
		all := make([]T, len(texts))
		for i, text := range texts {
			if err := decode(key, text, &all[i]); err != nil {
				return nil, err
			}
		}
		if merged, err = merge(all); err != nil {
			return nil, err
		}
		return json.Marshal(merged)
	}, options...)
	if err == nil && len(found.Values) == 1 {
		// A concurrent update may have merged further changes into the value.
		var final T
		err = decode(key, found.Values[0], &final)
		return final, err
	}
	return merged, err
}

func decode(key string, text []byte, value any) error {
	if err := json.Unmarshal(text, value); err != nil {
		return fmt.Errorf("dynamo: failed to decode the value of %q as JSON: %w", key, err)
	}
	return nil
}

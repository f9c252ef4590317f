// Tests how the words of a filter match text and labels.

import assert from 'node:assert/strict';
import test from 'node:test';
import { parseFilter } from '../../../src/server/console/lib/filter.js';

test('a label has to be equal, and a word only a part of the text', () => {
  const matches = (query = '') => parseFilter(query)('web nginx:1.27', { app: 'Web', tier: '' });
  for (const query of ['', 'NGINX:1 app=web', 'app==Web,tier=', 'app!=we', 'team!=a']) assert(matches(query), query);
  for (const query of ['app=we', 'pp=web', 'app!=web', 'team=', 'web redis']) assert(!matches(query), query);
  assert(parseFilter('cn=ann')('CN=ann changed it'), 'rows that cannot have labels');
});

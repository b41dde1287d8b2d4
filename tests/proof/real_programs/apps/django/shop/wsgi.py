import os

import handlers
from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
handlers.start_web()
application = get_wsgi_application()

# True texts for `benchmarks.text_match`. A large vision-language model wrote them while it saw the images.

captions:
  coco_10014.jpg: A man in a dark uniform raises one arm in front of a white and blue city bus whose sign reads "SUBWAY SHUTTLE". A worker in an orange safety vest stands in the foreground with his back turned. To the left, a police officer watches a crowd on the pavement. A glass building fills the background. The daylight is flat and grey. The photograph is taken at eye level from the kerb.
  coco_10069.jpg: A young woman with long dark hair sits on a wooden park bench and leans forward with her hands crossed on her knees. She wears a black jacket, a white top, a short black skirt and high heels. Bare trees and fallen leaves lie behind her. Hard sunlight casts deep shadows across the slats. The colours are warm and contrasty. The photograph is slightly tilted.
  coco_10073.jpg: A slice of pizza with browned cheese, sausage and black olives fills a white plate. A small glass bowl of pale yellow sauce stands at the left. The tines of a fork enter from the lower right corner, next to some crumbs. The crust is thick and golden. Bright indoor light makes the surface glisten. The close-up photograph is taken from above at an angle.
  coco_10114.jpg: A small kitchen has white cabinets that reach up to the ceiling. A white gas stove stands on the left, and a waste bin sits in the corner beside it. A sink and several bottles line the back counter. A pendant lamp glows at the top. Its light tints the tiled floor and the walls deep orange. The upright photograph is taken from the doorway.
  coco_10125.jpg: Large letters on a metal frame read "PUBLIC MARKET CENTER", next to a round clock. The sign stands on a flat roof and covers the left half of the frame. A pale building with rows of windows lies behind it. A small Coca-Cola logo is visible at the lower right. The sky is a smooth grey. The photograph is in black and white, and taken from roof height.
  coco_10229.jpg: A dark blue pickup truck is seen from behind as it drives along a highway. A bicycle lies in its bed, with the handlebars sticking out. A yellow vehicle travels ahead of it on the right. A concrete barrier and hazy trees run along the left. The light is dull and overcast. The photograph is taken from a following car.
  coco_10239.jpg: A man pushes a trolley with cardboard boxes across the forecourt of a bus station. Two black double-decker coaches with the yellow words "CRUZ DEL S" are parked behind him. Turquoise pillars hold up a roof on the right. Low hills lie in the distance. The sky is bright blue with white clouds. The photograph is taken at eye level.
  coco_10309.jpg: A baseball pitcher balances on one leg just after a throw, with the other leg stretched out behind him. He wears a navy shirt, a cap and white pinstriped trousers, and holds a black glove. The brown mound lies under his foot. Blurred bands of grass and dirt form the background. The light is soft and even. The upright photograph uses a long lens.
  coco_10324.jpg: An open refrigerator glows in an otherwise dark room. Its shelves hold cartons, bottles and wrapped food above two drawers. The door swings out to the right and shows more racks. A faint patch of light falls on the wooden floor. The colours are muted cream and black. The upright photograph is taken from straight ahead.
  coco_10405.jpg: A white tour boat travels along a green river between tall skyscrapers. Older stone towers stand on the left, and blue glass facades rise on the right. A low bridge crosses the water in the distance. Walkways line both banks. The sky is deep blue and cloudless. The photograph is taken from a raised position in bright sunshine.
  coco_10432.jpg: Bunches of ripe yellow bananas lie in four rows on a sloping black display. Many carry small stickers. Gaps between the bunches show the dark surface below. A few other goods of the shop appear in the upper right corner. The artificial light is strong and makes the colour very saturated. The photograph is taken from close by at a slant.
  coco_10442.jpg: Baseball players in grey uniforms walk in a line across the infield and greet each other. The nearest ones wear the numbers 12 and 27. A catcher in protective gear stands at the left. A white base lies on the red dirt. The dugout runs along the top edge. The photograph is taken from the stands under even light.
  coco_12062.jpg: A white sheep stands in a pen and lowers its head towards a heap of shorn wool. The fleece is grey and cream, and fills the foreground. A wire fence runs behind the animal. Paved ground is visible beyond it. The light is soft and cool. The photograph is taken from slightly above.
  coco_12120.jpg: Two women play tennis on a bright blue court. The nearer one wears a magenta dress and swings her racket at the right. Two ball children in red crouch beside the net. Boards with the words "mirvac" and "LEXUS" line the walls, below rows of spectators. The daylight is even. The photograph is taken from the stands.
  coco_12667.jpg: A banana lies in place of the receiver on a dark office telephone. A coiled black cord loops from its end across the white desk. The phone has a small display and grey keys. A hole punch sits at the top, and a sheet of notes at the lower right. The light is dim and falls from one side. The photograph is taken from above.
  coco_13004.jpg: A peeled banana curves along the rim of a beige plate. A round dollop of peanut butter sits in the centre. The plate has a thin brown line around its edge, and rests on a wooden table. The light is weak and warm. All colours are shades of brown and cream. The slightly blurred photograph is taken from above.
  coco_13291.jpg: Four young people pose on a grass field and hold white flying discs towards the viewer. A man in a blue shirt and a headband stands at the left, two women crouch in the middle, and another man lunges at the right. Goal posts rise in the distance. The evening sky fades from blue to orange. A flash lights the group. The photograph is taken from low down.
  coco_14439.jpg: A colourful triangular kite with a long yellow and pink tail hovers just above a lawn. A woman and a child stand behind it with raised arms. Other people sit and play further back in the park. Trees and a goal line the top edge. The grass is vivid green in the sunshine. The photograph is taken at eye level.
  coco_14473.jpg: A red and black model train with the word "Virgin" runs along miniature tracks. Six tiny workers in orange stand beside the rails. Masts carry wires above the line. A green embankment with bushes rises behind it. The top and the bottom of the frame are out of focus. The photograph is taken from above at an angle.
  coco_15517.jpg: Many buses are parked in rows at a terminal in a city. Two green and white ones drive past in the foreground, behind a small tree. An elevated walkway crosses the middle of the frame. Office blocks stand in the background, under power lines. The sky is full of white clouds. The photograph is taken from a raised position.
  coco_15746.jpg: A red fire hydrant with black caps stands in long green grass. Its paint is faded and chipped. Dandelions grow at its foot. A white house with purple blossoms and a tree fill the blurred background. The daylight is bright. The upright photograph is taken from a low position.
  coco_17182.jpg: A wooden teacher's desk stands in front of a large green blackboard in an old classroom. A row of blue books and a red apple rest on it. A chair is pushed in behind. A small framed picture hangs next to a white door on the right. The light is warm. The photograph is taken at eye level.
  coco_19924.jpg: A woman in a wide black hat laughs and holds a cigarette to her mouth. She wears a striped top, a loose necktie and a wristwatch. Her eyes look up to the side. The wall behind her is plain white. A flash gives hard contrast. The portrait photograph is in black and white.
  exif_landscape_6.jpg: A tall waterfall drops from a dark cliff into a pool at the right. A stream winds away over a flat plain towards distant hills. The white number 6 is printed in the centre, with the words "top", "left", "right" and "bottom" at the edges. Clouds streak the blue sky. A long exposure makes the water look silky.
  exif_portrait_1.jpg: A person in a hooded jacket stands with their back turned behind a falling curtain of water. Wet stones cover the ground. Mist rises in front of a flat green landscape. The white number 1 is printed in the centre. The sky is heavy and grey. The upright photograph has cold, muted colours.
  jxl_flower.jpg: A daisy with white and purple striped petals and a yellow centre faces the viewer. Several smaller blooms and buds surround it. Green leaves fill the lower right. A brown brick wall is blurred in the background. The daylight is soft. The photograph is a close-up.
  jxl_hdr_room.png: Two antique armchairs and a red sofa surround a small round table in an old room. A portrait of a woman hangs between two windows with sheer white curtains. The floor and the ceiling are made of wooden boards. Daylight streams in and leaves the corners dim. The colours are subdued. The photograph has a wide angle.
  lomiri_aitzgorri.jpg: A green meadow slopes gently across the foreground. Behind it lies a forest in orange autumn colours, with one dark conifer at the right. A rocky grey ridge rises in the distance. The sky is pale and cloudy. The light is soft and hazy. The landscape photograph is taken at eye level.
  lomiri_friends.jpg: Two golden cocker spaniels lean out of a window, one above the other. A white curtain hangs behind them. The house is clad in weathered grey and white boards. A blurred railing crosses the foreground. The light is overcast. The upright photograph is taken from the side.
  lomiri_picosdeeuropa.jpg: A worn dirt path leads up a grassy slope towards jagged limestone peaks. Patches of snow lie at the foot of the cliffs on the right. A few stones are scattered in the grass. A white cloud rises behind the ridge. The sky is deep blue. The photograph is taken in clear sunshine.
  lomiri_picture_0b.jpg: Half a fig lies with its cut side up in a glossy red bowl that is shaped like a drop. Its flesh is red with a white rim. The bowl stands on cracked grey concrete. Hard sunlight throws a dark shadow to the upper left. The composition is minimal. The photograph is taken from directly above.
  lomiri_picture_1a.jpg: Several used paintbrushes stand close together with their bristles up. They are stained blue, turquoise, pink and olive green. The widest one, at the left, has a metal band that is crusted with paint. Two round brushes lean at the right. Warm sunlight makes the colours vivid. The photograph is a close-up with a blurred background.
  lomiri_seeding.jpg: A round dandelion seed head glows at the left of a meadow. Many more stand out of focus behind it in the tall grass. The low sun shines from the top edge. Its light outlines the fine hairs in gold. The lower part of the frame is dark green. The photograph has a shallow depth of field.
  lomiri_sunset.jpg: The sun sets over a chain of dark hills and sends rays across a grassy summit. A round stone marker stands at the lower right. Small patches of snow lie on the ground. A green lens flare appears below the sun. The clear sky fades from orange to blue. The photograph has a wide angle.
  lomiri_umang.jpg: Smooth gradients of purple, orange, green and cyan flow into each other. A thin curved fold comes to a point near the centre. The corners are violet and turquoise. There are no objects and no text. The surface looks soft and evenly lit. The image is an abstract digital rendering.
  lomiri_wine.jpg: A hand drum lies on its side on a beige beanbag. Behind it, a bottle and a glass of red wine stand on a table made of pallets. A tall loudspeaker is at the left. Glass blocks form the top of the wall. The light is warm and dim. The upright photograph shows a living room.
  mdn_elephant.jpg: An elephant stands in black silhouette and raises its trunk. A large flock of birds crosses the sky above it. Trees and bushes frame both sides. The clouds glow orange and purple around the setting sun. The ground is completely dark. The image looks like an edited photograph.
  mdn_icecream.jpg: A hand holds up a waffle cone with two scoops of ice cream. The upper scoop is pale pink, and the lower one is white. A paper napkin is wrapped around the cone. The background is a plain warm yellow. The light is bright and soft. The square photograph is taken in a studio.
  mdn_painted.jpg: An open hand shows its palm, with the fingers spread. It is smeared with blue, red and yellow paint. The index finger is almost entirely blue. The background is a plain bright yellow. The light is even and leaves no shadow. The square photograph is taken from the front.
  mdn_surfer.jpg: A surfer in a black wetsuit crouches on a white board inside a breaking wave. His arms are stretched out for balance. The turquoise water curls over him from the right. White spray fills the top of the frame. The daylight is bright. The photograph is taken from the water.
  mx_nikon_d3100_leaf.jpg: A single brown maple leaf lies on snow at the right of the frame. Some snow has collected inside its curled edges. Its stem points downwards. The rest of the image is an empty, slightly uneven surface. The light is cold and bluish. The photograph is taken from above.
  mx_nikon_d40_phonebox.jpg: A red British telephone box stands on a stone pavement. The word "TELEPHONE" is written above its small window panes. Bare trees and a modern office building are behind it. Low sunlight falls on its right side and casts long shadows. The paint is glossy. The upright photograph is taken from one corner.
  skimage_astronaut.png: A smiling woman with short fair hair poses in an orange space suit with mission patches. A black helmet rests in front of her at the lower right. An American flag hangs at the left. A model of a space shuttle stands at the right. The backdrop is mottled grey. The portrait photograph is lit in a studio.
  skimage_chelsea.png: The face of a tabby cat fills the frame. Its green eyes look slightly past the viewer. It has a pink nose, long white whiskers and striped brown fur. The background is blurred and pale. The light is soft and warm. The photograph is a close-up.
  skimage_coffee.png: A small cup of espresso stands on a reddish brown saucer. The cup is white inside, and its handle points to the lower left. A shiny spoon lies beside it. The table is made of scratched wood. The light is warm. The photograph is taken from above at an angle.
  skimage_hubble_deep_field.jpg: Hundreds of small galaxies are scattered over a black sky. They appear as white, orange and blue dots and smudges. A few larger ones show oval or spiral shapes. No object dominates the frame. There is no horizon and no text. The image comes from a space telescope.
  skimage_rocket.jpg: A slender white rocket stands upright on its launch pad. Four lattice towers surround it, two of them at the edges of the frame. Floodlights shine like stars along the ground. The sky is a deep twilight blue. Low clouds lie on the horizon. The photograph is taken from a distance.
  skimage_text.png: Handwritten mathematical symbols cover a sheet of ruled paper. They include brackets, equals signs and an integral. The lines run diagonally across the frame. The ink is dark and slightly blurred. The paper looks grey. The wide photograph is in black and white, and taken at a low angle.
  sklearn_china.jpg: A Chinese pagoda with several tiers of orange roofs and red columns rises above trees. A wide lake with small boats and an island stretches behind it. A tall conifer stands at the right edge. The far shore fades into haze. The sky is almost white. The photograph is taken from a hillside.
  sklearn_flower.jpg: A round orange dahlia with many layered petals is in the centre. Its middle is a deeper red. The top of a second bloom appears at the bottom edge. The leaves behind it are dark teal and out of focus. The light is soft. The photograph is a close-up.
  tesseract_phototest.tif: Black printed text fills the upper part of a white page. It begins "This is a lot of 12 point text to test the ocr code". A sentence about a quick brown dog and a lazy fox follows several times. The font has no serifs. The lines are aligned on the left. The image is a scan.
  wesaturate_keong_gray.png: A dark, craggy cliff fills the left half of the frame. Calm water lies at its foot and stretches to forested hills. A few leaves hang in from the top edge. The sky is blank and white. The contrast is strong. The square photograph is in black and white.
  wesaturate_ria_rgba.png: Pink tulips grow densely in a field. One large bloom is in focus just right of the centre. A smaller yellowish bud stands at the lower right. Green stems and leaves fill the bottom. The flowers in the distance melt into a pink blur. The photograph is taken in soft daylight.

# For each video: the seconds of two frames, and what happens between them.
transitions:
  bbb_0_30.webm:
    - [3, 8, "The pink clouds give way to a green meadow with tall trees."]
    - [8, 13, "The view turns to a small stream between grass and purple flowers."]
    - [16, 19, "The plump bird opens its eyes wide and turns its head."]
    - [19, 22, "The bird disappears from the branch, and white lettering appears."]
    - [26, 29, "The title begins to fade."]
  tears_of_steel_cuts.webm:
    - [13.2, 22, "The man lowers his mechanical hand and turns to the right."]
    - [22, 30.9, "The scene changes to a vast hall full of machinery."]
    - [57.3, 66.1, "The masts give way to a figure who crouches before a bright wall."]
  cars_topdown_30s.mp4:
    - [4, 6, "A white car drives in from below."]
    - [6, 7, "The car moves further up and begins to leave."]
    - [15, 16, "A silver car comes down while a red one passes it in the other direction."]
    - [16, 18, "The two vehicles pass each other and reach opposite edges."]
    - [26, 27, "It rolls forward and slightly to the left."]
  flower_bloom.mp4:
    - [0.3, 1.6, "The bud swells and its tip starts to loosen."]
    - [1.6, 3.5, "The red petals unfold into a cup."]
    - [3.5, 4.7, "It opens wider and reveals a yellow centre."]
  persons_static_139s.mp4:
    - [4, 6, "The top of a head appears at the bottom edge."]
    - [6, 8, "A woman in a grey cardigan walks in and stops next to the table."]
    - [8, 20, "She leaves, and the room is empty again."]
    - [22, 44, "A man in black strides in towards the right."]
    - [44, 46, "He walks out of view."]
  driving_mjpeg.avi:
    - [0.2, 1.5, "The road passes by as distant signs come slightly closer."]
    - [1.8, 2.4, "An oncoming car approaches, and the sign on the right grows larger."]
  stream_static.mp4:
    - [0.2, 2.2, "The water ripples and glitters as it flows past the stones."]
  bbb_5s.mp4:
    - [0.3, 1.7, "The big rabbit crawls out of its burrow and stands up."]
    - [1.7, 3, "He stretches his arms and tilts his head back."]
    - [3.7, 5, "He lowers his arms and relaxes."]

# These answers describe no image.
others:
  - I don't see an image in your message. Could you attach it, so that I can help?
  - I'd be glad to help, but no picture came with your request. Please send it again.
  - Unfortunately, I'm a text-based model, so pictures are not visible to me.
  - There is no image attached. Once you upload one, I will write the paragraph.
  - It seems that the file did not come through.
  - No visual input was provided, so a description is not possible.
  - Please provide the two frames to compare.
  - The request contains only text. An accurate description requires the actual photograph.
  - This content violates the usage policy and cannot be processed.
  - Internal error, the upstream model is overloaded.
  - Es wurde kein Bild angehängt. Bitte laden Sie es erneut hoch.
  - 我没有看到图片，请重新上传。
  - Hello! How may I assist you today?
  - The image could not be loaded.
  - the of and to in a is that for it as was with be by on not he
  - To describe an image well, start with the main subject, and then move on to the setting and the light.
